//! Parses sizes, durations, ids and local paths as people write them in `config.yaml` and on command lines. The tests
//! in `forms.rs` list the accepted forms.

use std::any::TypeId;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PathBufValueParser, TypedValueParser};

/// Bytes in a KiB.
pub const KIB: u64 = 1 << 10;
/// Bytes in a MiB.
pub const MIB: u64 = 1 << 20;
/// Bytes in a GiB.
pub const GIB: u64 = 1 << 30;
/// Bytes in a TiB.
pub const TIB: u64 = 1 << 40;

/// The longest duration that `parse_duration` accepts. Adding it to the current time never overflows.
const MAX_DURATION: Duration = Duration::from_secs(366 * 24 * 3600);

/// Parses a duration such as `500ms`, `1s` or `2m`, from 1 ms to a year.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = any_duration(text)?;
    match duration {
        _ if duration < Duration::from_millis(1) => Err(format!("must be at least 1ms, is `{text}`")),
        _ if duration > MAX_DURATION => match months_warning(text) {
            Some(warning) => Err(format!("must be at most a year: {warning}")),
            None => Err(format!("must be at most a year, is `{text}`")),
        },
        _ => Ok(duration),
    }
}

/// Parses a duration of any length. Units may be in capitals, but `M` means months.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn any_duration(text: &str) -> Result<Duration, String> {
    let characters: Vec<char> = text.trim().chars().collect();
    let words = characters.chunk_by(|a, b| a.is_alphabetic() == b.is_alphabetic());
    let words = words.map(|word| match String::from_iter(word) {
        months if months == "M" || months.eq_ignore_ascii_case("mo") => "months".to_owned(),
        word => word.to_ascii_lowercase(),
    });
    humantime::parse_duration(&String::from_iter(words))
        .map_err(|error| format!("must be a duration such as 500ms, 1s or 2m, is `{text}` ({error})"))
}

/// Whether a duration has the unit `M`. It means months here, and minutes in other programs.
fn has_capital_m(duration: &str) -> bool {
    duration
        .split(|c: char| !c.is_alphabetic())
        .any(|unit| unit == "M")
}

/// Checks that a typed duration does not use the unit `M`, which could mean minutes or months.
///
/// # Errors
/// Fails if the duration uses that unit.
pub fn check_unambiguous(duration: &str) -> Result<(), String> {
    match has_capital_m(duration) {
        true => Err(format!(
            "`{duration}` is ambiguous: write `m` for minutes or `months` for months, not `M`"
        )),
        false => Ok(()),
    }
}

/// Returns a warning if a duration in a server's settings uses the ambiguous unit `M`. Such a setting is not refused,
/// because a server with existing settings must still start after an upgrade.
pub fn months_warning(duration: &str) -> Option<String> {
    has_capital_m(duration).then(|| {
        format!("`M` in `{duration}` is ambiguous and means months: write `months`, or `m` for minutes")
    })
}

/// Parses a size in bytes. Units such as `G`, `Gi` and `GiB` are powers of 1,024, and units such as `GB` are powers of
/// 1,000. The result is rounded down to whole bytes.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let wrong = || format!("must be a number of bytes such as 4194304, 4M, 4MiB or 1.5GB, is `{text}`");
    let typed = text.trim();
    let (number, unit) = typed.split_at(typed.find(char::is_alphabetic).unwrap_or(typed.len()));
    let number = number.trim_end();
    if number.contains(',') {
        return Err(format!(
            "`{text}` is ambiguous: write a fraction with a point, and thousands without a comma"
        ));
    }
    let lower = unit.to_ascii_lowercase();
    let power = lower.chars().next().and_then(|letter| "kmgtpezy".find(letter));
    let factor: u128 = match (power, lower.get(1..).unwrap_or_default()) {
        (None, _) if ["", "b", "byte", "bytes"].contains(&lower.as_str()) => 1,
        (Some(power), "" | "i" | "ib") => 1024u128.pow(power as u32 + 1),
        // Accept `GB` and the all-lower-case `gb` as bytes. `Gb` is refused below, because it is the usual symbol for
        // gigabits.
        (Some(power), "b") if unit == lower || unit.ends_with('B') => 1000u128.pow(power as u32 + 1),
        (Some(_), "b" | "bit" | "bits" | "bps") => {
            return Err(format!(
                "`{text}` is ambiguous: `{unit}` may mean bits. Write bytes, with a capital B"
            ));
        }
        _ => return Err(wrong()),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number || factor == 1 && whole != number {
        return Err(wrong());
    }
    let bytes = || {
        let scaled = digits.parse::<u128>().ok()?.checked_mul(factor)?;
        u64::try_from(scaled / 10u128.checked_pow(fraction.len().try_into().ok()?)?).ok()
    };
    bytes().ok_or_else(|| format!("`{text}` is too large"))
}

/// Parses bytes per second: a size, with or without `/s`.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    parse_bytes(text.trim().strip_suffix("/s").unwrap_or(text))
}

/// Formats a size with the largest binary unit that gives a whole number, for example `4MiB`.
pub fn exact_bytes(bytes: u64) -> String {
    let units = [(TIB, "TiB"), (GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")];
    match units
        .iter()
        .find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit))
    {
        Some((unit, name)) => format!("{}{name}", bytes / unit),
        None => bytes.to_string(),
    }
}

/// Makes a path argument expand a leading `~` to the home directory. Pass this function to [`clap::Command::mut_args`].
pub fn accept_home(argument: clap::Arg) -> clap::Arg {
    match argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        true => argument.value_parser(PathBufValueParser::new().map(minfs_input::home::expand)),
        false => argument,
    }
}

/// Makes all path arguments of `command` and its subcommands expand a leading `~` to the home directory.
pub fn accept_homes(command: clap::Command) -> clap::Command {
    command.mut_args(accept_home).mut_subcommands(accept_homes)
}

/// Validates the id of a server. Ids are used in etcd keys and in file names.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn parse_id(id: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    match (1..=64).contains(&id.len()) && id.chars().all(plain) && !id.starts_with('.') {
        true => Ok(id.to_owned()),
        false => Err(format!(
            "must be 1 to 64 letters, digits, `-`, `_` and `.`, is `{id}`"
        )),
    }
}
