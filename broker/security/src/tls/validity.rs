//! The validity period of a certificate (RFC 5280, section 4.1.2.5).

use std::time::{Duration, UNIX_EPOCH};
use vela_client::trust::members;
use yasna::models::TaggedDerValue;
use yasna::tags::{TAG_GENERALIZEDTIME, TAG_UTCTIME};

/// Seconds before a certificate expires at which a warning is logged. The warning is limited to the
/// last quarter of the certificate's lifetime, because short-lived certificates are normally
/// renewed before that.
const NOTICE: u64 = 14 * 24 * 3600;

/// A certificate's validity period: the first and last valid second, since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CertificateValidityPeriod {
    pub(super) not_before: u64,
    pub(super) not_after: u64,
}

impl CertificateValidityPeriod {
    /// Extracts the validity period. Returns `None` if the bytes are not an X.509 certificate.
    pub(super) fn of(certificate: &[u8]) -> Option<Self> {
        let mut signed = members(members(certificate)?.first()?)?.into_iter();
        // The optional version has the tag [0]. Serial number, signature algorithm and issuer
        // precede the validity.
        let has_version = signed.next()?.starts_with(&[0xa0]);
        let period = members(&signed.nth(2 + usize::from(has_version))?)?;
        let time =
            |der: &Vec<u8>| seconds(&yasna::parse_ber(der, |time| time.read_tagged_der()).ok()?);
        Some(Self {
            not_before: time(period.first()?)?,
            not_after: time(period.get(1)?)?,
        })
    }

    pub(super) fn contains(self, now: u64) -> bool {
        (self.not_before..=self.not_after).contains(&now)
    }

    /// Returns a warning if the certificate is invalid or about to expire at time `now`. The text
    /// completes a sentence whose subject is the certificate.
    pub(super) fn warning(self, now: u64) -> Option<String> {
        let date =
            |seconds| humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds));
        let (start, end) = (date(self.not_before), date(self.not_after));
        let notice = NOTICE.min(self.not_after.saturating_sub(self.not_before) / 4);
        if now > self.not_after {
            Some(format!("expired at {end}, so clients refuse it: renew it"))
        } else if now < self.not_before {
            Some(format!(
                "is not valid before {start}, so clients refuse it: check the clock"
            ))
        } else if self.not_after - now <= notice {
            Some(format!("expires at {end}: renew it"))
        } else {
            None
        }
    }
}

/// Parses `YYMMDDHHMMSSZ` or `YYYYMMDDHHMMSSZ` to seconds since the Unix epoch. A time before 1970
/// becomes 0.
fn seconds(time: &TaggedDerValue) -> Option<u64> {
    let text = str::from_utf8(time.value()).ok()?;
    let text = match time.tag() {
        TAG_UTCTIME if text < "50" => format!("20{text}"),
        TAG_UTCTIME => format!("19{text}"),
        TAG_GENERALIZEDTIME => text.to_owned(),
        _ => return None,
    };
    let year = text.get(..4)?;
    if year < "1970" {
        return Some(0);
    }
    let [month, day, hour, minute] = [4, 6, 8, 10].map(|at| text.get(at..at + 2));
    let text = format!(
        "{year}-{}-{}T{}:{}:{}",
        month?,
        day?,
        hour?,
        minute?,
        text.get(12..)?
    );
    let time = humantime::parse_rfc3339(&text).ok()?;
    Some(time.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    const DAY: u64 = 24 * 3600;

    #[test]
    fn both_encodings_of_a_time_are_read() {
        let key = KeyPair::generate().unwrap();
        for (from, until, not_before, not_after) in [
            (1960, 1999, 0, 915_148_800),
            (2049, 2050, 2_493_072_000, 2_524_608_000),
            (1970, 9999, 0, 253_370_764_800),
        ] {
            let mut params = CertificateParams::default();
            params.not_before = date_time_ymd(from, 1, 1);
            params.not_after = date_time_ymd(until, 1, 1);
            let certificate = params.self_signed(&key).unwrap();
            let expected = CertificateValidityPeriod {
                not_before,
                not_after,
            };
            assert_eq!(
                CertificateValidityPeriod::of(certificate.der()),
                Some(expected)
            );
            assert_eq!(
                CertificateValidityPeriod::of(certificate.der().split_at(100).0),
                None
            );
        }
    }

    #[test]
    fn the_warning_depends_on_the_time_left_and_the_lifetime() {
        for (days, now, expected) in [
            (
                90,
                DAY - 1,
                Some("is not valid before 1970-01-02T00:00:00Z"),
            ),
            (90, DAY, None),
            (90, 77 * DAY - 1, None),
            (90, 77 * DAY, Some("expires at 1970-04-02T00:00:00Z")),
            (90, 91 * DAY, Some("expires at 1970-04-02T00:00:00Z")),
            (90, 91 * DAY + 1, Some("expired at 1970-04-02T00:00:00Z")),
            (4, 4 * DAY - 1, None),
            (4, 4 * DAY, Some("expires at 1970-01-06T00:00:00Z")),
        ] {
            let validity = CertificateValidityPeriod {
                not_before: DAY,
                not_after: (1 + days) * DAY,
            };
            let warning = validity.warning(now);
            let start = warning
                .as_deref()
                .and_then(|text| text.split_inclusive('Z').next());
            assert_eq!(start, expected, "{days} days, at {now}");
        }
    }
}
