//! Parses and formats policy numbers with human-friendly units.

use serde_json::Value;
use vela_input::Unit;

use super::AdminCommandResult;

/// The only rate field that is always per second, regardless of any configured period.
const PUBLISHED_BYTES: &str = "publishThrottlingRateInByte";

/// Returns the unit of a plain number in a policy or policy member, if it has a unit.
pub(super) fn unit_name(field: &str) -> Option<&'static str> {
    Some(match field {
        "offloadDeletionLagMs"
        | "managedLedgerOffloadDeletionLagInMillis"
        | "tickTime"
        | "maxDeliveryDelayInMillis" => "milliseconds",
        "messageTTL"
        | "limitTime"
        | "maxInactiveDurationSeconds"
        | "ratePeriodInSecond"
        | "offloadThresholdInSeconds"
        | "managedLedgerOffloadThresholdInSeconds" => "seconds",
        "subscriptionExpirationTime" | "retentionTimeInMinutes" => "minutes",
        "limit"
        | "limitSize"
        | "compactionThreshold"
        | "maxMessageSize"
        | "offloadThreshold"
        | "managedLedgerOffloadThresholdInBytes"
        | "dispatchThrottlingRateInByte"
        | PUBLISHED_BYTES => "bytes",
        "retentionSizeInMB" => "MiB",
        _ => return None,
    })
}

/// Returns whether `text` starts like `86.400` or `1,500G`, where the separator marks a fraction in
/// some countries and thousands in others.
pub(super) fn has_ambiguous_separator(text: &str) -> bool {
    text.split_once(['.', ',']).is_some_and(|(whole, rest)| {
        whole.parse::<i64>().is_ok_and(|it| it != 0)
            && rest.chars().take_while(char::is_ascii_digit).count() == 3
    })
}

/// Converts the text typed for a field to JSON, resolving any unit.
pub(super) fn read(field: &str, text: &str) -> AdminCommandResult<Value> {
    let text = text.trim();
    let refusal = |reason: &str| format!("`{text}` is not a valid value for {field}: {reason}");
    if text.is_empty() {
        return Err(format!("{field} needs a value"));
    }
    if has_ambiguous_separator(text) {
        return Err(refusal(
            "the separator may mark thousands or a fraction; write the number without it",
        ));
    }
    if let Ok(number) = text.parse::<i64>() {
        return Ok(number.into());
    }
    if let Ok(value) = serde_json::from_str(text) {
        return Ok(value);
    }
    let Some((name, unit)) = unit_name(field).and_then(|it| Some((it, Unit::named(it)?))) else {
        return Ok(text.into());
    };
    if text.contains('/') && field != PUBLISHED_BYTES {
        return Err(refusal("this value is not a rate per second"));
    }
    unit.count(text).map(Value::from).ok_or_else(|| {
        let error = match unit {
            Unit::Size(_) => vela_input::bytes::<u64>(text).err(),
            Unit::Time(_) => vela_input::duration(text).err(),
        };
        refusal(&error.unwrap_or_else(|| format!("it must be a whole number of {name}")))
    })
}

pub(super) fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, name)) => {
            let number = format!("{:.1}", bytes as f64 / (1_u64 << shift) as f64);
            format!("{}{name}", number.trim_end_matches(".0"))
        }
        None => format!("{bytes}B"),
    }
}

/// Formats a duration. The largest unit is the day, because humantime's months and years are not
/// whole numbers of days.
fn time(mut millis: u128) -> String {
    let units = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "min"),
        (1000, "s"),
        (1, "ms"),
    ];
    let mut text = String::new();
    for (length, name) in units {
        if millis >= length {
            text.push_str(&format!("{}{name}", millis / length));
            millis %= length;
        }
    }
    text
}

/// Formats a field's number with its unit, such as `1d`. Returns `None` for 0 and negative numbers,
/// which often mean unlimited.
pub(super) fn show(field: &str, value: &Value) -> Option<String> {
    let count = value.as_u64().filter(|it| *it > 0)?;
    Some(match Unit::named(unit_name(field)?)? {
        Unit::Size(one) => size(count.saturating_mul(one)),
        Unit::Time(one) => time(u128::from(count) * one.as_millis()),
    })
}

pub(super) fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
