//! The logical types that are shown as text (Avro specification, "Logical Types").

use num_bigint::{BigInt, Sign};
use vela_schema::avro::ParsedAvroSchema;

use crate::primitive::{date_of_days, days_of_date, parsed, timestamp_number, timestamp_text};

/// A decimal with more bytes or a larger scale is shown as bytes, because the cost of converting it
/// is quadratic.
const DECIMAL_BYTES: usize = 64;
const SCALE: u64 = 160;

#[derive(Clone, Copy)]
pub(super) enum LogicalType {
    Date,
    /// With the number of decimal places of a second.
    Timestamp(u32),
    /// With its scale.
    Decimal(usize),
}

impl LogicalType {
    pub(super) fn of(schema: &ParsedAvroSchema, node: usize) -> Option<Self> {
        Some(match schema.property(node, "logicalType")?.as_str()? {
            "date" => Self::Date,
            "timestamp-millis" => Self::Timestamp(3),
            "timestamp-micros" => Self::Timestamp(6),
            "timestamp-nanos" => Self::Timestamp(9),
            "decimal" => {
                let scale = schema.property(node, "scale");
                let scale = scale.map_or(Some(0), |it| it.as_u64());
                Self::Decimal(scale.filter(|it| *it <= SCALE)? as usize)
            }
            _ => return None,
        })
    }

    /// Formats an `int` or a `long`. Returns `None` if it is to be shown as a number.
    pub(super) fn number_text(self, number: i64) -> Option<String> {
        match self {
            Self::Date => date_of_days(number).map(|date| date.to_string()),
            Self::Timestamp(digits) => timestamp_text(number, digits),
            Self::Decimal(_) => None,
        }
    }

    pub(super) fn parse_number(self, text: &str) -> Result<i64, String> {
        match self {
            Self::Date => parsed(text).map(days_of_date),
            Self::Timestamp(digits) => timestamp_number(text, digits),
            Self::Decimal(_) => parsed(text),
        }
    }
}

/// Formats a decimal. Returns `None` if it is to be shown as bytes.
pub(super) fn decimal_text(bytes: &[u8], scale: usize) -> Option<String> {
    if !(1..=DECIMAL_BYTES).contains(&bytes.len()) {
        return None;
    }
    let number = BigInt::from_signed_bytes_be(bytes);
    let mut text = format!("{:0>1$}", number.magnitude().to_string(), scale + 1);
    if scale > 0 {
        text.insert(text.len() - scale, '.');
    }
    if number.sign() == Sign::Minus {
        text.insert(0, '-');
    }
    Some(text)
}

/// Encodes a decimal in at least `size` bytes.
pub(super) fn parse_decimal(
    text: &str,
    (precision, scale): (Option<u64>, usize),
    size: usize,
) -> Result<Vec<u8>, String> {
    let wrong = || format!("expected a decimal number with at most {scale} decimal places");
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let fraction = fraction.trim_end_matches('0');
    let has_digit = text.contains(|it: char| it.is_ascii_digit());
    if !has_digit || fraction.len() > scale || text.len() > 3 * DECIMAL_BYTES {
        return Err(wrong());
    }
    let number: BigInt = parsed(&format!("{whole}{fraction:0<scale$}")).map_err(|_| wrong())?;
    if let Some(most) = precision.filter(|it| number.magnitude().to_string().len() as u64 > *it) {
        return Err(format!("the number has more than {most} digits"));
    }
    let bytes = number.to_signed_bytes_be();
    let filler = if number.sign() == Sign::Minus {
        0xff
    } else {
        0
    };
    let padding = size.min(DECIMAL_BYTES).saturating_sub(bytes.len());
    Ok([vec![filler; padding], bytes].concat())
}
