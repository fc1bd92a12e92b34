//! Parses sizes, durations, ids and local paths as people write them in `config.yaml` and on command lines. The tests
//! in `forms.rs` list the accepted forms.

use std::any::TypeId;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::{ParseOptions, UnitSystem};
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
const MAX_DURATION: Duration = Duration::from_hours(366 * 24);

/// Parses a duration such as `500ms`, `1s` or `2m`, from 1 ms to a year.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = any_duration(text)?;
    if duration < Duration::from_millis(1) {
        return Err(format!("must be at least 1ms, is `{text}`"));
    }
    if duration > MAX_DURATION {
        return Err(format!("must be at most a year, is `{text}`"));
    }
    Ok(duration)
}

/// Parses a duration of any length. Units may be in capitals, except `M`, which could mean minutes or months.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn any_duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(&text.to_ascii_lowercase())
        .map_err(|error| format!("must be a duration such as 500ms, 1s or 2m, is `{text}` ({error})"))?;
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return Err(format!(
            "`{text}` is ambiguous: write `m` for minutes or `months` for months, not `M`"
        ));
    }
    Ok(duration)
}

/// Parses a size in bytes. Units such as `G`, `Gi` and `GiB` are powers of 1,024, and units such as `GB` are powers of
/// 1,000. The result is rounded down to whole bytes.
///
/// # Errors
/// Returns a message for the user if the text is invalid.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let wrong = || format!("must be a number of bytes such as 4194304, 4M, 4MiB or 1.5GB, is `{text}`");
    let typed = text.trim();
    let options = ParseOptions::default().short_units(UnitSystem::Iec);
    let bytes = options.parse(typed).map_err(|_| wrong())?.as_u64();

    // The library also accepts some forms by which people mean something else: `+5` as five more, `1.000` as a
    // thousand, and `10Gb` as gigabits.
    let unit = typed.trim_start_matches(|c: char| !c.is_alphabetic());
    let is_fraction_of_a_byte = typed.contains('.') && matches!(unit, "" | "b" | "B");
    if typed.starts_with('+') || is_fraction_of_a_byte {
        return Err(wrong());
    }
    if matches!(unit.as_bytes(), [b'A'..=b'Z', b'b']) {
        return Err(format!(
            "`{text}` is ambiguous: `{unit}` may mean bits. Write bytes, with a capital B"
        ));
    }
    // The library returns the maximum for every larger size.
    if bytes == u64::MAX && typed.parse::<u64>().is_err() {
        return Err(format!("`{text}` is too large"));
    }
    Ok(bytes)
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
    if argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        argument.value_parser(PathBufValueParser::new().map(minfs_input::home::expand))
    } else {
        argument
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
    if (1..=64).contains(&id.len()) && id.chars().all(plain) && !id.starts_with('.') {
        Ok(id.to_owned())
    } else {
        Err(format!(
            "must be 1 to 64 letters, digits, `-`, `_` and `.`, is `{id}`"
        ))
    }
}
