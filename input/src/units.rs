//! Parsers for sizes and times with units.
//!
//! K, M, G and T are powers of 1024 in every spelling (`M`, `MB`, `MiB`), as in the JVM, in
//! containers and in Pulsar's tools and settings.

use parse_size::Config;
use std::time::Duration;

/// Examples of sizes, for help texts and error messages.
pub const SIZES: &str = "such as 64K, 512M or 1GiB";
/// Examples of times, for help texts and error messages.
pub const TIMES: &str = "such as 500ms, 30s or 5min";

/// The unit that applies to a number given without a unit suffix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// A size unit of this many bytes.
    Size(u64),
    /// A time unit of this duration.
    Time(Duration),
}

impl Unit {
    /// Returns the size or time unit with the given plural name, such as `bytes` or `seconds`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Some(match name {
            "bytes" | "bytes/second" => Self::Size(1),
            "KiB" => Self::Size(1 << 10),
            "MiB" => Self::Size(1 << 20),
            "microseconds" => Self::Time(Duration::from_micros(1)),
            "milliseconds" => Self::Time(Duration::from_millis(1)),
            "seconds" => Self::Time(Duration::from_secs(1)),
            "minutes" => Self::Time(Duration::from_secs(60)),
            _ => return None,
        })
    }

    /// Returns example values with unit suffixes, the most common first.
    #[must_use]
    pub fn examples(self) -> &'static [&'static str] {
        match self {
            Self::Size(_) => &["64K", "512M", "1GiB", "8M", "1K"],
            Self::Time(_) => &["500ms", "30s", "5min", "4h", "2ms", "500us"],
        }
    }

    /// Converts `text`, which has its own unit suffix, to a number of this unit. A rate may end
    /// with `/s`. Returns `None` if `text` has no valid suffix, or the result is not a whole
    /// number.
    #[must_use]
    pub fn count(self, text: &str) -> Option<u64> {
        // The caller handles plain numbers without a unit.
        if !text.ends_with(char::is_alphabetic) {
            return None;
        }
        let (value, one) = match self {
            Self::Size(one) => {
                let size = text.strip_suffix("/s").unwrap_or(text);
                (u128::from(bytes::<u64>(size).ok()?), u128::from(one))
            }
            Self::Time(one) => (duration(text).ok()?.as_nanos(), one.as_nanos()),
        };
        if value.checked_rem(one)? != 0 {
            return None;
        }
        u64::try_from(value / one).ok()
    }
}

/// Parses a size in bytes: a plain number, or a number with a unit.
///
/// # Errors
/// A user-facing message, if `text` is not a size or does not fit `T`.
pub fn bytes<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let parsed = Config::new().with_binary().parse_size(text.trim());
    let size = parsed.map_err(|error| match error {
        parse_size::Error::PosOverflow => "too large".to_owned(),
        _ => format!("must be a number of bytes, or a size {SIZES}"),
    })?;
    T::try_from(size).map_err(|_| "too large".to_owned())
}

/// Parses a size like [`bytes`], and checks that it is between `low` and `high` bytes, inclusive.
///
/// # Errors
/// A user-facing message, if `text` is not a size or is out of range.
pub fn bytes_within(text: &str, low: u32, high: u32) -> Result<u32, String> {
    match bytes(text)? {
        size if (u64::from(low)..=u64::from(high)).contains(&size) => {
            u32::try_from(size).map_err(|_| "too large".to_owned())
        }
        size => Err(format!(
            "{size} bytes: the allowed range is {low} to {high}"
        )),
    }
}

/// Parses a time with a unit.
///
/// # Errors
/// A user-facing message, if `text` is not a valid time.
pub fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return Err("M may be minutes or months: write min or months".to_owned());
    }
    humantime::parse_duration(text).map_err(|error| format!("{error}; write a time {TIMES}"))
}

/// Parses a plain number of seconds or a time with a unit, and returns seconds.
///
/// # Errors
/// A user-facing message, if `text` is invalid or not between 0 and 1,000,000 seconds.
pub fn seconds(text: &str) -> Result<f64, String> {
    let seconds = match text.trim().parse::<f64>() {
        Ok(seconds) => Some(seconds),
        Err(_) => duration(text).ok().map(|time| time.as_secs_f64()),
    };
    seconds
        .filter(|seconds| (0.0..=1_000_000.0).contains(seconds))
        .ok_or_else(|| format!("must be a number of seconds from 0 to 1000000, or a time {TIMES}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use proptest::prelude::*;

    #[test]
    fn sizes_take_the_units_that_people_type() {
        for (text, size) in [
            ("0", 0),
            ("1000", 1000),
            ("64K", 64 << 10),
            ("64kb", 64 << 10),
            ("512M", 512 << 20),
            ("512 MB", 512 << 20),
            ("1GiB", 1 << 30),
            ("1.5g", 3 << 29),
            ("100B", 100),
        ] {
            assert_eq!(bytes::<u64>(text), Ok(size), "{text}");
        }
        for wrong in ["", "M", "-1", "5 apples", "1m30", "99999999999G"] {
            bytes::<u64>(wrong).unwrap_err();
        }
        bytes::<u32>("5G").unwrap_err();
        assert_eq!(bytes_within("1K", 40, 2000), Ok(1024));
        let error = bytes_within("1M", 40, 2000).unwrap_err();
        assert!(
            error.contains("1048576") && error.contains("2000"),
            "{error}"
        );
    }

    #[test]
    fn times_take_the_units_that_people_type() {
        for (text, millis) in [
            ("500ms", 500),
            ("30s", 30_000),
            ("1.5s", 1500),
            ("5m", 300_000),
            ("5min", 300_000),
            ("1h 30min", 5_400_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for wrong in ["30", "", "s", "-5s", "5 apples"] {
            duration(wrong).unwrap_err();
        }
        let error = duration("5M").unwrap_err();
        assert!(error.contains("months"), "{error}");
        assert_eq!(seconds("2.5"), Ok(2.5));
        assert_eq!(seconds("2min"), Ok(120.0));
        for wrong in ["-1", "NaN", "inf", "x", "1year"] {
            seconds(wrong).unwrap_err();
        }
    }

    #[test]
    fn a_count_is_whole_or_none() {
        let unit = |name| Unit::named(name).unwrap();
        assert_eq!(unit("MiB").count("1GiB"), Some(1024));
        assert_eq!(unit("MiB").count("1536K"), None);
        assert_eq!(unit("KiB").count("1M"), Some(1024));
        assert_eq!(unit("bytes/second").count("10MB/s"), Some(10 << 20));
        assert_eq!(unit("seconds").count("2min"), Some(120));
        assert_eq!(unit("seconds").count("500ms"), None);
        assert_eq!(unit("microseconds").count("1ms"), Some(1000));
        // `count` returns `None` for values without a unit suffix.
        assert_eq!(unit("seconds").count("30"), None);
        assert_eq!(unit("MiB").count("auto"), None);
        assert_eq!(Unit::named("messages"), None);
    }

    proptest! {
        #[test]
        fn nothing_that_is_typed_panics(text in ".{0,24}") {
            let _ = bytes::<u64>(&text);
            let _ = duration(&text);
            let _ = seconds(&text);
            for name in ["bytes", "MiB", "minutes", "microseconds"] {
                let _ = Unit::named(name).unwrap().count(&text);
            }
        }
    }
}
