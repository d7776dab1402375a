//! Pulsar's defaults for settings that Vela does not have. They are used to tell a setting that the
//! operator changed from a setting that a stock configuration file merely lists.

/// Returns whether `value` differs from Pulsar's default, or `None` if this setting's default is
/// unknown.
pub(super) fn differs(name: &str, value: &str) -> Option<bool> {
    let mut rows = include_str!("pulsar_defaults.txt").lines();
    let default = rows.find_map(|row| row.strip_prefix(name)?.strip_prefix('='))?;
    Some(match (default.parse::<f64>(), value.parse::<f64>()) {
        (Ok(default), Ok(value)) => default != value,
        _ => !value.eq_ignore_ascii_case(default),
    })
}
