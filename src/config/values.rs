//! Reads the values of `config.yaml`. Each function returns a message if the value is invalid.

use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::path::PathBuf;
use std::time::Duration;

use config::{Value, ValueKind};
use minfs_daemon::settings::addresses::{self, Typed, parse_server};
use minfs_daemon::settings::values::{
    KIB, MIB, any_duration, parse_bytes, parse_duration, parse_id, parse_rate,
};
use minfs_input::home;
use minfs_proto::transport::address::HostPort;
use minfs_security::Mode;

use super::ReadMode;

/// LMDB's map must be a multiple of the page size. This is the largest page size of current machines.
const MAX_PAGE_SIZE: u64 = 64 * KIB;

pub(super) fn duration(value: &Value) -> Result<Duration, String> {
    match &value.kind {
        ValueKind::String(text) => parse_duration(text),
        _ => Err(format!(
            "must be a duration such as 500ms, 1s or 2m, is {}",
            display(value)
        )),
    }
}

/// Parses a duration that may also be 0.
pub(super) fn duration_or_zero(value: &Value) -> Result<Duration, String> {
    match &value.kind {
        ValueKind::I64(0) => Ok(Duration::ZERO),
        ValueKind::String(text) if any_duration(text) == Ok(Duration::ZERO) => Ok(Duration::ZERO),
        _ => duration(value),
    }
}

pub(super) fn boolean(value: &Value) -> Result<bool, String> {
    match value.kind.to_string().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => Err(format!("must be true or false, is {}", display(value))),
    }
}

/// Returns a parser for an integer within `range`.
pub(super) fn number<T: TryFrom<u64>>(range: RangeInclusive<u64>) -> impl Fn(&Value) -> Result<T, String> {
    move |value| {
        let number = check_range(integer(value)?, &range)?;
        T::try_from(number).map_err(|_| format!("{number} is too large"))
    }
}

/// Returns a parser for a size in bytes within `range`. The size may have a unit.
pub(super) fn bytes(range: RangeInclusive<u64>) -> impl Fn(&Value) -> Result<u64, String> {
    move |value| {
        let number = match &value.kind {
            ValueKind::String(text) if whole_number(text).is_none() => parse_bytes(text),
            _ => integer(value),
        };
        check_range(number?, &range)
    }
}

/// Parses a rate in bytes per second.
pub(super) fn rate(value: &Value) -> Result<u64, String> {
    match &value.kind {
        ValueKind::String(text) if whole_number(text).is_none() => {
            check_range(parse_rate(text)?, &(0..=1 << 47))
        }
        _ => bytes(0..=1 << 47)(value),
    }
}

/// Parses the size of LMDB's memory map.
pub(super) fn map_size(value: &Value) -> Result<u64, String> {
    let size = bytes(MIB..=1 << 47)(value)?;
    if !size.is_multiple_of(MAX_PAGE_SIZE) {
        return Err(format!("must be a multiple of 64 KiB, is {size} bytes"));
    }
    Ok(size)
}

/// Parses a decimal, hexadecimal (`0x`) or octal (`0o`) integer, as YAML writes them.
fn whole_number(text: &str) -> Option<i64> {
    match text.trim().split_at_checked(2) {
        Some(("0x", digits)) => i64::from_str_radix(digits, 16).ok(),
        Some(("0o", digits)) => i64::from_str_radix(digits, 8).ok(),
        Some(_) | None => text.trim().parse().ok(),
    }
}

/// Converts a quoted number to a number, and returns any other value unchanged. Templates and converters often quote
/// every value.
fn unquoted(value: &Value) -> ValueKind {
    let ValueKind::String(text) = &value.kind else {
        return value.kind.clone();
    };
    let whole = whole_number(text).map(ValueKind::I64);
    let number = whole.or_else(|| text.trim().parse().map(ValueKind::Float).ok());
    number.unwrap_or_else(|| value.kind.clone())
}

fn integer(value: &Value) -> Result<u64, String> {
    match unquoted(value) {
        ValueKind::I64(number) => {
            u64::try_from(number).map_err(|_| format!("must not be negative, is {number}"))
        }
        _ => Err(format!("must be a whole number, is {}", display(value))),
    }
}

fn check_range(number: u64, range: &RangeInclusive<u64>) -> Result<u64, String> {
    if !range.contains(&number) {
        return Err(format!(
            "must be between {} and {}, is {number}",
            range.start(),
            range.end()
        ));
    }
    Ok(number)
}

/// Parses a number that is at least 0 and at most 1.
pub(super) fn share(value: &Value) -> Result<f64, String> {
    float(value, 0.0..=1.0, "at least 0 and at most 1")
}

/// Parses a number that is more than 0 and at most 1.
pub(super) fn fraction(value: &Value) -> Result<f64, String> {
    let range = (Bound::Excluded(0.0), Bound::Included(1.0));
    float(value, range, "more than 0 and at most 1")
}

/// Parses a number within `range`. `words` describes the range in the error message.
fn float(value: &Value, range: impl RangeBounds<f64>, words: &str) -> Result<f64, String> {
    let number = match unquoted(value) {
        ValueKind::Float(number) => number,
        ValueKind::I64(number) => number as f64,
        _ => return Err(format!("must be a number such as 0.2, is {}", display(value))),
    };
    if !range.contains(&number) {
        return Err(format!("must be {words}, is {number}"));
    }
    Ok(number)
}

pub(super) fn text(value: &Value) -> Result<String, String> {
    match &value.kind {
        ValueKind::String(text) if text.trim().is_empty() => Err("must not be empty".into()),
        // A path with an undecodable character would refer to a different directory than the user meant.
        ValueKind::String(text) if text.contains(char::REPLACEMENT_CHARACTER) => {
            Err("has a character in another encoding: save the file as UTF-8".into())
        }
        ValueKind::String(text) => Ok(text.clone()),
        // `Document::value` returns an integer or a boolean only if it is spelled exactly as in the file.
        ValueKind::I64(_) | ValueKind::Boolean(_) => Ok(value.kind.to_string()),
        _ => Err(format!("must be text, is {}", display(value))),
    }
}

pub(super) fn path(value: &Value) -> Result<PathBuf, String> {
    text(value).map(home::expand)
}

/// Parses an optional path. Returns `None` if the value is empty or null.
pub(super) fn path_or_none(value: &Value) -> Result<Option<PathBuf>, String> {
    match &value.kind {
        // A user who writes `true` or `false` does not mean a file with that name.
        ValueKind::Boolean(_) => Err(format!("must be a path or empty, is {}", display(value))),
        ValueKind::Nil => Ok(None),
        ValueKind::String(path) if path.is_empty() => Ok(None),
        _ => path(value).map(Some),
    }
}

/// Parses the backup location. Returns `None` if the value is empty or null.
pub(super) fn backups_place(value: &Value) -> Result<Option<String>, String> {
    match &value.kind {
        ValueKind::Nil => Ok(None),
        ValueKind::Boolean(_) => Err(format!("must be a place or empty, is {}", display(value))),
        ValueKind::String(place) if place.is_empty() => Ok(None),
        ValueKind::String(place) if place.contains("://") && !place.starts_with("s3://") => {
            Err(format!("must be a directory or s3://bucket/path, is {place}"))
        }
        _ => path(value).map(|place| Some(place.to_string_lossy().into_owned())),
    }
}

pub(super) fn tls_mode(value: &Value) -> Result<Mode, String> {
    match boolean(value) {
        // Converters between YAML and JSON write `off` as false.
        Ok(false) => Ok(Mode::Off),
        Ok(true) | Err(_) => text(value)?.parse(),
    }
}

pub(super) fn log_level(value: &Value) -> Result<String, String> {
    let level = text(value)?;
    minfs_daemon::observability::logging::check(&level).map(|()| level)
}

pub(super) fn read_mode(value: &Value) -> Result<ReadMode, String> {
    match text(value)?.to_ascii_lowercase().as_str() {
        "linearizable" => Ok(ReadMode::Linearizable),
        "lease" => Ok(ReadMode::Lease),
        "local" => Ok(ReadMode::Local),
        other => Err(format!("must be linearizable, lease or local, is `{other}`")),
    }
}

/// Parses a number of threads. Returns `None` for `auto`.
pub(super) fn threads(value: &Value) -> Result<Option<usize>, String> {
    match unquoted(value) {
        ValueKind::String(text) if text.eq_ignore_ascii_case("auto") => Ok(None),
        ValueKind::I64(count @ 0..=64) => Ok(Some(count as usize)),
        _ => Err(format!(
            "must be auto or a number from 0 to 64, is {}",
            display(value)
        )),
    }
}

/// Parses a port number, where 0 turns the port off. Returns `None` for `auto`.
pub(super) fn port_or_auto(value: &Value) -> Result<Option<u16>, String> {
    let port = match unquoted(value) {
        ValueKind::String(text) if text.eq_ignore_ascii_case("auto") => return Ok(None),
        ValueKind::I64(port) => u16::try_from(port).ok(),
        _ => None,
    };
    port.map(Some)
        .ok_or_else(|| format!("must be auto or a port from 0 to 65535, is {}", display(value)))
}

pub(super) fn node_id(value: &Value) -> Result<String, String> {
    parse_id(&text(value)?)
}

/// Parses an address in `raft.peers` into `host:port`. Rejects a wildcard host such as `0.0.0.0`, because other
/// machines must connect to the address.
pub(super) fn peer_addr(value: &Value, default_port: u16) -> Result<String, String> {
    let addr = parse_server(&text(value)?, default_port)?;
    match HostPort::split(&addr).filter(HostPort::is_unspecified) {
        Some(address) => Err(format!(
            "`{addr}`: others reach this node here, so name a host and not {}",
            address.host
        )),
        None => Ok(addr),
    }
}

/// Parses an etcd address. Keeps a typed `http://` or `https://`, because the etcd client library needs it.
pub(super) fn endpoint(value: &Value) -> Result<String, String> {
    let typed = text(value)?;
    let scheme = if Typed::parse(&typed)?.is_https {
        "https://"
    } else if typed.starts_with("http://") {
        "http://"
    } else {
        ""
    };
    Ok(format!("{scheme}{}", parse_server(&typed, addresses::ETCD)?))
}

/// Describes a value for a message.
pub(super) fn display(value: &Value) -> String {
    match &value.kind {
        ValueKind::Nil => "empty".into(),
        ValueKind::Table(_) => "a table".into(),
        ValueKind::Array(_) => "a list".into(),
        other => format!("`{other}`"),
    }
}
