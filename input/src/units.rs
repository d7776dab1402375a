//! Sizes and times with units.
//!
//! K, M, G and T are powers of 1024 whatever follows them (`M`, `MB`, `MiB`), as for the JVM, containers and Pulsar's own tools and
//! settings.

use parse_size::Config;
use std::time::Duration;

/// How a size can be written, for help texts and errors.
pub const SIZES: &str = "such as 64K, 512M or 1GiB";
/// How a time can be written, for help texts and errors.
pub const TIMES: &str = "such as 500ms, 30s or 5min";

/// What a number counts when it stands alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// So many bytes.
    Size(u64),
    /// So long.
    Time(Duration),
}

impl Unit {
    /// The unit of this name, in the plural, if it is one of size or time.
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

    /// Values as a person writes them, the usual ones first.
    #[must_use]
    pub fn examples(self) -> &'static [&'static str] {
        match self {
            Self::Size(_) => &["64K", "512M", "1GiB", "8M", "1K"],
            Self::Time(_) => &["500ms", "30s", "5min", "4h", "2ms", "500us"],
        }
    }

    /// How many of this unit `text` is, which names a unit of its own (a rate may end with `/s`). `None` if it does not, or if that
    /// is no whole number of them.
    #[must_use]
    pub fn count(self, text: &str) -> Option<u64> {
        // Without a unit it is a plain number, which is for the caller to judge.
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

/// A size in bytes: a plain number, or one with a unit.
///
/// # Errors
/// A text for a person if it is none, or more than fits `T`.
pub fn bytes<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let parsed = Config::new().with_binary().parse_size(text.trim());
    let size = parsed.map_err(|error| match error {
        parse_size::Error::PosOverflow => "too large".to_owned(),
        _ => format!("must be a number of bytes, or a size {SIZES}"),
    })?;
    T::try_from(size).map_err(|_| "too large".to_owned())
}

/// A size as [`bytes`] reads it, from `low` to `high` bytes.
///
/// # Errors
/// A text for a person if it is none, or not within these.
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

/// A time with its unit.
///
/// # Errors
/// A text for a person if it is none.
pub fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return Err("M may be minutes or months: write min or months".to_owned());
    }
    humantime::parse_duration(text).map_err(|error| format!("{error}; write a time {TIMES}"))
}

/// A number of seconds, or a time with its unit, as seconds.
///
/// # Errors
/// A text for a person if it is neither, or not between 0 and 1,000,000 seconds.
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
        // What has no unit is not for it to say.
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
