//! Numbers, dates and times, in the encodings of the Java client.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;

use jiff::{SignedDuration, Timestamp, civil};
use vela_schema::SchemaType;

const EPOCH: civil::Date = civil::date(1970, 1, 1);

/// Returns the bytes as text, if they are UTF-8 without control characters other than white space.
pub(crate) fn printable(bytes: &[u8]) -> Option<&str> {
    let is_control = |byte: &u8| *byte < b' ' && !b"\t\n\r".contains(byte);
    let text = str::from_utf8(bytes).ok()?;
    (!bytes.iter().any(is_control)).then_some(text)
}

pub(crate) fn parsed<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.trim()
        .parse()
        .map_err(|error: T::Err| format!("{:.200}", error.to_string()))
}

fn sized<const N: usize>(bytes: &[u8]) -> Result<[u8; N], String> {
    (bytes.try_into()).map_err(|_| format!("it has {} bytes instead of {N}", bytes.len()))
}

fn long(bytes: &[u8]) -> Result<i64, String> {
    sized(bytes).map(i64::from_be_bytes)
}

pub(crate) fn decode(kind: SchemaType, bytes: &[u8]) -> Result<Option<Cow<'_, str>>, String> {
    const RANGE: &str = "it is beyond the calendar";
    let time = |bytes| time_of_nanos(long(bytes)?).ok_or(RANGE.to_owned());
    let date = |bytes| date_of_days(long(bytes)?).ok_or(RANGE.to_owned());
    let text = match kind {
        SchemaType::Bool => (sized(bytes)? != [0]).to_string(),
        SchemaType::Int8 => i8::from_be_bytes(sized(bytes)?).to_string(),
        SchemaType::Int16 => i16::from_be_bytes(sized(bytes)?).to_string(),
        SchemaType::Int32 => i32::from_be_bytes(sized(bytes)?).to_string(),
        SchemaType::Int64 => long(bytes)?.to_string(),
        SchemaType::Float => format!("{:?}", f32::from_be_bytes(sized(bytes)?)),
        SchemaType::Double => format!("{:?}", f64::from_be_bytes(sized(bytes)?)),
        SchemaType::Date | SchemaType::Time | SchemaType::Timestamp => {
            let millis = long(bytes)?;
            timestamp_text(millis, 3).unwrap_or_else(|| millis.to_string())
        }
        SchemaType::Instant => {
            let both = sized::<12>(bytes)?;
            let (seconds, nanos) = both.split_at(8);
            let nanos = i128::from(i32::from_be_bytes(sized(nanos)?));
            let instant = timestamp_of_nanos(i128::from(long(seconds)?) * 1_000_000_000 + nanos);
            instant.ok_or(RANGE)?.to_string()
        }
        SchemaType::LocalDate => date(bytes)?.to_string(),
        SchemaType::LocalTime => time(bytes)?.to_string(),
        SchemaType::LocalDateTime => {
            sized::<16>(bytes)?;
            let (days, nanos) = bytes.split_at(8);
            date(days)?.to_datetime(time(nanos)?).to_string()
        }
        _ => return Ok(printable(bytes).map(Cow::from)),
    };
    Ok(Some(text.into()))
}

pub(crate) fn encode(kind: SchemaType, text: &str) -> Result<Vec<u8>, String> {
    let days = |date| days_of_date(date).to_be_bytes();
    let nanos = |time: civil::Time| {
        (time.duration_since(civil::Time::midnight()).as_nanos() as i64).to_be_bytes()
    };
    Ok(match kind {
        SchemaType::Bool => vec![parsed::<bool>(&text.to_ascii_lowercase())?.into()],
        SchemaType::Int8 => parsed::<i8>(text)?.to_be_bytes().into(),
        SchemaType::Int16 => parsed::<i16>(text)?.to_be_bytes().into(),
        SchemaType::Int32 => parsed::<i32>(text)?.to_be_bytes().into(),
        SchemaType::Int64 => parsed::<i64>(text)?.to_be_bytes().into(),
        SchemaType::Float => parsed::<f32>(text)?.to_be_bytes().into(),
        SchemaType::Double => parsed::<f64>(text)?.to_be_bytes().into(),
        SchemaType::Date | SchemaType::Time | SchemaType::Timestamp => {
            let millis = parsed::<i64>(text).or_else(|_| timestamp_number(text, 3))?;
            millis.to_be_bytes().into()
        }
        SchemaType::Instant => {
            let (nanos, second) = (parsed::<Timestamp>(text)?.as_nanosecond(), 1_000_000_000);
            let seconds = (nanos.div_euclid(second) as i64).to_be_bytes();
            [
                &seconds[..],
                &(nanos.rem_euclid(second) as i32).to_be_bytes(),
            ]
            .concat()
        }
        SchemaType::LocalDate => days(parsed(text)?).into(),
        SchemaType::LocalTime => nanos(parsed(text)?).into(),
        SchemaType::LocalDateTime => {
            let both: civil::DateTime = parsed(text)?;
            [days(both.date()), nanos(both.time())].concat()
        }
        _ => text.into(),
    })
}

fn timestamp_of_nanos(nanos: i128) -> Option<Timestamp> {
    let range = Timestamp::MIN.as_nanosecond()..=Timestamp::MAX.as_nanosecond();
    Timestamp::from_nanosecond(Some(nanos).filter(|it| range.contains(it))?).ok()
}

/// Formats a time since 1970 whose unit is the second's fraction of that many digits. Returns
/// `None` beyond the calendar.
pub(crate) fn timestamp_text(number: i64, digits: u32) -> Option<String> {
    let time = timestamp_of_nanos(i128::from(number) * 10_i128.pow(9 - digits))?;
    Some(format!("{time:.0$}", digits as usize))
}

/// The reverse of [`timestamp_text`].
pub(crate) fn timestamp_number(text: &str, digits: u32) -> Result<i64, String> {
    let (nanos, unit) = (
        parsed::<Timestamp>(text)?.as_nanosecond(),
        10_i128.pow(9 - digits),
    );
    let number = i64::try_from(nanos / unit)
        .ok()
        .filter(|_| nanos % unit == 0);
    number.ok_or_else(|| format!("the time does not fit 64 bits with {digits} decimal places"))
}

pub(crate) fn date_of_days(days: i64) -> Option<civil::Date> {
    let seconds = days.checked_mul(86_400)?;
    EPOCH.checked_add(SignedDuration::from_secs(seconds)).ok()
}

pub(crate) fn days_of_date(date: civil::Date) -> i64 {
    date.duration_since(EPOCH).as_hours() / 24
}

fn time_of_nanos(nanos: i64) -> Option<civil::Time> {
    let time = civil::Time::midnight().checked_add(SignedDuration::from_nanos(nanos));
    time.ok()
}
