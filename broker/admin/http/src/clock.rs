//! Reading and formatting wall-clock time.

use std::time::{Duration, SystemTime};

/// The end of the year 9999, in milliseconds since the Unix epoch.
const LAST_MS: u64 = 253_402_300_799_999;

/// Formats a timestamp as in Pulsar's HTTP headers: RFC 3339 without trailing zeros in the
/// fraction.
pub(super) fn time(milliseconds: u64) -> String {
    // Clamp the time, because it comes from a client and the formatter supports only four-digit
    // years.
    let at = SystemTime::UNIX_EPOCH + Duration::from_millis(milliseconds.min(LAST_MS));
    let text = humantime::format_rfc3339_millis(at).to_string();
    // The text always has a fraction, so trimming zeros stops at the dot and leaves the seconds
    // intact.
    let text = text.trim_end_matches(['Z', '0']).trim_end_matches('.');
    format!("{text}Z")
}

#[cfg(test)]
mod tests {
    use super::time;

    #[test]
    fn times_end_where_their_digits_do() {
        assert_eq!(time(1_796_020_866_884), "2026-11-30T06:41:06.884Z");
        assert_eq!(time(1_796_020_870_940), "2026-11-30T06:41:10.94Z");
        assert_eq!(time(1_796_020_870_000), "2026-11-30T06:41:10Z");
        assert_eq!(time(0), "1970-01-01T00:00:00Z");
    }

    /// Producers can set any publish time or event time, so formatting must handle extreme values.
    #[test]
    fn times_beyond_the_calendar_are_its_end() {
        for far in [253_402_300_800_000, u64::MAX / 2, u64::MAX] {
            assert_eq!(time(far), "9999-12-31T23:59:59.999Z");
        }
    }
}
