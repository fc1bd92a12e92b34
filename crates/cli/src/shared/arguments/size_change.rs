//! The value of `truncate --size`, as coreutils reads it: a number, a unit, and how it relates to the present size.

use std::num::NonZeroU64;

use minfs_daemon::settings::values::{parse_bytes, parse_rate};

/// How a file's size changes. All numbers are bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SizeChange {
    To(u64),
    Extend(u64),
    Reduce(u64),
    AtMost(u64),
    AtLeast(u64),
    RoundDown(NonZeroU64),
    RoundUp(NonZeroU64),
}

impl SizeChange {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim_start();
        let multiple = |text: &str| {
            NonZeroU64::new(bytes(text.trim_start())?).ok_or("no size is a multiple of 0".to_owned())
        };
        Ok(match text.split_at_checked(1) {
            // `+K` is not a size, although `K` is.
            Some(("+" | "-", rest)) if !rest.starts_with(|c: char| c.is_ascii_digit()) => {
                return Err(FORM.to_owned());
            }
            Some(("+", rest)) => Self::Extend(bytes(rest)?),
            Some(("-", rest)) => Self::Reduce(bytes(rest)?),
            Some(("<", rest)) => Self::AtMost(bytes(rest.trim_start())?),
            Some((">", rest)) => Self::AtLeast(bytes(rest.trim_start())?),
            Some(("/", rest)) => Self::RoundDown(multiple(rest)?),
            Some(("%", rest)) => Self::RoundUp(multiple(rest)?),
            _ => Self::To(bytes(text)?),
        })
    }

    /// Returns the new size for a file that currently has `size` bytes. The servers check the result against the
    /// maximum file size.
    pub(crate) fn apply(self, size: u64) -> u64 {
        match self {
            Self::To(bytes) => bytes,
            Self::Extend(bytes) => size.saturating_add(bytes),
            Self::Reduce(bytes) => size.saturating_sub(bytes),
            Self::AtMost(bytes) => size.min(bytes),
            Self::AtLeast(bytes) => size.max(bytes),
            Self::RoundDown(bytes) => size - size % bytes,
            Self::RoundUp(bytes) => size.div_ceil(bytes.get()).saturating_mul(bytes.get()),
        }
    }
}

const FORM: &str = "must be a size such as 4096, 4K, 4KiB or 4KB, with at most one of + - < > / % before it";

/// Parses a size. As in coreutils, a unit without a number means one unit (`K` is `1K`), and the maximum is `i64::MAX`.
fn bytes(text: &str) -> Result<u64, String> {
    let once = if text.starts_with(char::is_alphabetic) {
        "1"
    } else {
        ""
    };
    match parse_bytes(text).or_else(|why| parse_bytes(&format!("{once}{text}")).map_err(|_| why))? {
        bytes if i64::try_from(bytes).is_ok() => Ok(bytes),
        _ => Err("is too large".to_owned()),
    }
}

/// Parses the value of `fsck --rate`. A unit without a number is accepted, so `M` means `1M`.
pub(crate) fn rate(text: &str) -> Result<u64, String> {
    parse_rate(text).or_else(|_| bytes(text))
}
