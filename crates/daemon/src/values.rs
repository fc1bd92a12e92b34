//! Parses values of `config.yaml` and of command lines.

use std::time::Duration;

/// Bytes in a KiB.
pub const KIB: u64 = 1 << 10;
/// Bytes in a MiB.
pub const MIB: u64 = 1 << 20;
/// Bytes in a GiB.
pub const GIB: u64 = 1 << 30;
/// Bytes in a TiB.
pub const TIB: u64 = 1 << 40;

/// The longest duration. Adding it to a point in time never overflows.
const MAX_DURATION: Duration = Duration::from_secs(366 * 24 * 3600);

/// Parses a duration such as `500ms`, `1s` or `2m`, from 1 ms to a year.
///
/// # Errors
/// The message says what is wrong.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text)
        .map_err(|error| format!("must be a duration such as 500ms, 1s or 2m, is `{text}` ({error})"))?;
    match duration {
        _ if duration < Duration::from_millis(1) => Err(format!("must be at least 1ms, is `{text}`")),
        _ if duration > MAX_DURATION => match months_warning(text) {
            Some(warning) => Err(format!("must be at most a year: {warning}")),
            None => Err(format!("must be at most a year, is `{text}`")),
        },
        _ => Ok(duration),
    }
}

/// Whether a duration has the unit `M`. It means months here, and minutes in other programs.
fn has_capital_m(duration: &str) -> bool {
    duration
        .split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
}

/// Checks a duration that somebody has typed.
///
/// # Errors
/// It has the unit `M`.
pub fn check_unambiguous(duration: &str) -> Result<(), String> {
    match has_capital_m(duration) {
        true => Err(format!(
            "`{duration}` is ambiguous: write `m` for minutes or `months` for months, not `M`"
        )),
        false => Ok(()),
    }
}

/// The warning for a server's setting with the unit `M`. It is not refused, because the server must start after an upgrade.
pub fn months_warning(duration: &str) -> Option<String> {
    has_capital_m(duration).then(|| {
        format!("`M` in `{duration}` is ambiguous and means months: write `months`, or `m` for minutes")
    })
}

/// Parses a number of bytes such as `4194304` or `4MiB`.
///
/// # Errors
/// The message says what is wrong.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let split = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let unit = match text[split..].trim() {
        "" => Some(1),
        "KiB" => Some(KIB),
        "MiB" => Some(MIB),
        "GiB" => Some(GIB),
        "TiB" => Some(TIB),
        _ => None,
    };
    unit.zip(text[..split].parse::<u64>().ok())
        .and_then(|(unit, number)| number.checked_mul(unit))
        .ok_or_else(|| format!("must be a number of bytes such as 4194304 or 4MiB, is `{text}`"))
}

/// Validates the id of a server. Ids are used in etcd keys and in file names.
///
/// # Errors
/// The message says what is wrong.
pub fn parse_id(id: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    match (1..=64).contains(&id.len()) && id.chars().all(plain) && !id.starts_with('.') {
        true => Ok(id.to_owned()),
        false => Err(format!(
            "must be 1 to 64 letters, digits, `-`, `_` and `.`, is `{id}`"
        )),
    }
}
