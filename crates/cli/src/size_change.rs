//! The value of `truncate --size`, as coreutils reads it: a number, a unit, and how it relates to the present size.

use std::num::NonZeroU64;

/// How a file's size changes. All numbers are bytes.
#[derive(Debug, Clone, Copy)]
pub(super) enum SizeChange {
    To(u64),
    Extend(u64),
    Reduce(u64),
    AtMost(u64),
    AtLeast(u64),
    RoundDown(NonZeroU64),
    RoundUp(NonZeroU64),
}

impl SizeChange {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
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

    /// The new size of a file that has `size` bytes. The servers refuse one that is too large.
    pub(super) fn apply(self, size: u64) -> u64 {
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

/// `4096`, `4K` and `4KiB` (powers of 1,024), `4KB` (powers of 1,000). A unit alone counts once.
pub(super) fn bytes(text: &str) -> Result<u64, String> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let mut letters = unit.chars();
    let power = match letters.next() {
        None if !digits.is_empty() => 0,
        Some('K' | 'k') => 1,
        Some('M' | 'm') => 2,
        Some('G' | 'g') => 3,
        Some('T' | 't') => 4,
        Some('P') => 5,
        Some('E') => 6,
        Some('Z') => 7,
        Some('Y') => 8,
        _ => return Err(FORM.to_owned()),
    };
    let base: u128 = match letters.as_str() {
        "" | "iB" => 1024,
        "B" => 1000,
        _ => return Err(FORM.to_owned()),
    };
    let number = match digits {
        "" => Some(1),
        digits => digits.parse::<u128>().ok(),
    };
    // The limit is that of a local file.
    let bytes = number.and_then(|number| i64::try_from(number.checked_mul(base.pow(power))?).ok());
    bytes
        .map(i64::unsigned_abs)
        .ok_or_else(|| "is too large".to_owned())
}
