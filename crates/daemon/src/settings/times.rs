//! Parses the times that `docs/reference/input.md` lists. A time without a zone is local time.
//!
//! chrono does the parsing, by the formats below. There is no format for ambiguous input, such as `01/02/2026` or the
//! zone `CST`. Libraries that parse free text would guess what such input means.

use std::io::{self, IsTerminal};
use std::time::Duration;

use chrono::format::{Parsed, StrftimeItems};
use chrono::{DateTime, Days, FixedOffset, Local, NaiveDateTime, NaiveTime, TimeZone, Utc};

use crate::settings::values::any_duration;

// The formats apply to text in lower case. A space in a format matches any number of spaces, or none.
const DATES: [&str; 5] = ["%F", "%Y/%m/%d", "%d.%m.%Y", "%d %B %Y", "%B %d, %Y"];
const CLOCKS: [&str; 4] = ["%R", "%T%.f", "%I %P", "%I:%M %P"];
/// The basic format of ISO 8601.
const COMPACT: &str = "%Y%m%dt%H%M%S%.f";
/// The format of `date -R` and of HTTP headers.
const RFC_2822: &str = "%a, %d %b %Y %T";
const GIT_LOG: &str = "%a %b %d %T %Y";

/// Parses `typed` as an absolute time or as a time relative to `now`. Returns `None` if the text has none of the
/// accepted forms.
///
/// # Errors
/// Fails if the text has an accepted form, but could mean more than one time.
pub fn parse_time(typed: &str, now: DateTime<Local>) -> Result<Option<DateTime<Local>>, String> {
    let typed = typed.trim();
    if let Some(distance) = parse_distance(typed)? {
        let distance = chrono::Duration::from_std(distance).ok();
        return Ok(distance.and_then(|distance| now.checked_sub_signed(distance)));
    }
    if let Some(time) = unix_time(typed) {
        return Ok(Some(time.into()));
    }
    let text = typed.to_ascii_lowercase();
    if text == "now" || text == "today" {
        return Ok(Some(now));
    }
    // chrono knows UTC only as `z`.
    let text = text.replace("utc", "z").replace("gmt", "z");
    let Some((time, zone)) = with_date(&text).or_else(|| without_date(&text, now)) else {
        return Ok(None);
    };
    if let Some(zone) = zone {
        return Ok(zone.from_local_datetime(&time).single().map(Into::into));
    }
    // When daylight saving time begins or ends, a local time may not exist or may occur twice.
    Local.from_local_datetime(&time).single().map(Some).ok_or_else(|| {
        format!("{typed} is not one moment here, because the clocks were changed: add the zone, as in {time:?}+01:00")
    })
}

/// Returns whether `typed` is always read as a time, even if a snapshot has that name. Other forms, such as
/// `2026-12-24` or `yesterday`, may also be snapshot names.
pub fn is_never_a_name(typed: &str) -> bool {
    let typed = typed.trim();
    let distance = typed.strip_suffix(" ago").unwrap_or(typed);
    let is_dated = |form| NaiveDateTime::parse_from_str(&typed.replacen(' ', "T", 1), form).is_ok();
    let clock = typed.strip_prefix("today ").or(typed.strip_prefix("yesterday "));
    let is_clock = |form| NaiveTime::parse_from_str(clock.unwrap_or(typed).trim(), form).is_ok();
    humantime::parse_duration(distance).is_ok()
        || DateTime::parse_from_rfc3339(typed).is_ok()
        || DateTime::parse_from_str(typed, "%FT%R%#z").is_ok()
        || ["%FT%R", "%FT%T%.f"].into_iter().any(is_dated)
        || ["%R", "%T%.f"].into_iter().any(is_clock)
}

/// Parses a distance into the past, such as `10m`, `10m ago` or `last week`. Returns `None` for any other form.
///
/// # Errors
/// Fails if the text uses the unit `M`, which could mean minutes or months.
pub fn parse_distance(typed: &str) -> Result<Option<Duration>, String> {
    let distance = match typed.strip_prefix("last ") {
        Some(unit) if unit.chars().all(char::is_alphabetic) => &format!("1 {unit}"),
        Some(_) | None => typed.strip_suffix(" ago").unwrap_or(typed),
    };
    if humantime::parse_duration(&distance.to_ascii_lowercase()).is_err() {
        return Ok(None);
    }
    any_duration(distance).map(Some)
}

/// Formats a time for a message: in the local zone if stdout is a terminal, otherwise in UTC.
pub fn in_message(time: DateTime<Utc>) -> String {
    if io::stdout().is_terminal() {
        time.with_timezone(&Local).format("%F %T %z").to_string()
    } else {
        time.format("%F %T UTC").to_string()
    }
}

/// Parses a Unix time: `@1798135200`, or a bare number of seconds (10 digits) or milliseconds (13 digits).
fn unix_time(typed: &str) -> Option<DateTime<Utc>> {
    match (typed.strip_prefix('@'), typed.len()) {
        (Some(seconds), _) => DateTime::parse_from_str(seconds, "%s%.f").ok().map(Into::into),
        (None, 10) => DateTime::from_timestamp(typed.parse::<u32>().ok()?.into(), 0),
        (None, 13) => DateTime::from_timestamp_millis(typed.parse::<u64>().ok()?.try_into().ok()?),
        (None, _) => None,
    }
}

/// Parses a calendar date with an optional time of day and zone. A date alone means the midnight at which it begins.
fn with_date(text: &str) -> Option<(NaiveDateTime, Option<FixedOffset>)> {
    let mut formats = vec![RFC_2822.to_owned(), GIT_LOG.to_owned()];
    // With fewer than eight digits, the month and the day cannot be told apart.
    if text.find('t') == Some(8) {
        formats.push(COMPACT.to_owned());
    }
    for clock in CLOCKS {
        formats.push(format!("%Ft{clock}"));
        formats.extend(DATES.map(|date| format!("{date} {clock}")));
    }
    let (parsed, clock) = match DATES.iter().find_map(|date| fields(text, date)) {
        Some(parsed) => (parsed, NaiveTime::MIN),
        None => formats.iter().find_map(|format| with_clock(text, format))?,
    };
    // chrono also accepts a year of two digits, which would put `24.12.26` into the first century.
    if !(1000..10_000).contains(&parsed.year()?) {
        return None;
    }
    let time = parsed.to_naive_date().ok()?.and_time(clock);
    Some((time, parsed.to_fixed_offset().ok()))
}

/// Parses a time of today or yesterday. As in `date -d`, the word `yesterday` alone keeps the current time of day.
fn without_date(text: &str, now: DateTime<Local>) -> Option<(NaiveDateTime, Option<FixedOffset>)> {
    if text == "yesterday" {
        return Some((now.naive_local().checked_sub_days(Days::new(1))?, None));
    }
    let (days_ago, text) = match text.split_once(' ') {
        Some(("yesterday", rest)) => (1, rest),
        Some(("today", rest)) => (0, rest),
        Some(_) | None => (0, text),
    };
    let (parsed, clock) = CLOCKS.iter().find_map(|format| with_clock(text, format))?;
    let zone = parsed.to_fixed_offset().ok();
    let today = zone.map_or(now.date_naive(), |zone| now.with_timezone(&zone).date_naive());
    Some((today.checked_sub_days(Days::new(days_ago))?.and_time(clock), zone))
}

/// Parses `text` by a format that has a time of day. A zone may follow.
fn with_clock(text: &str, format: &str) -> Option<(Parsed, NaiveTime)> {
    let with_zone =
        || fields(text, &format!("{format} %#z")).filter(|parsed| parsed.to_fixed_offset().is_ok());
    let mut parsed = fields(text, format).or_else(with_zone)?;
    if parsed.minute().is_none() {
        parsed.set_minute(0).ok()?;
    }
    let clock = parsed.to_naive_time().ok()?;
    Some((parsed, clock))
}

/// Returns the fields of `text`, if all of it has the given format.
fn fields(text: &str, format: &str) -> Option<Parsed> {
    let mut parsed = Parsed::new();
    chrono::format::parse(&mut parsed, text, StrftimeItems::new(format)).ok()?;
    Some(parsed)
}
