//! Parses times as people write them and as other programs print them. A time without a zone is local time. Ambiguous
//! input is refused. The tests in `forms.rs` list the accepted forms.

use std::io::{self, IsTerminal};
use std::time::Duration;

use chrono::{
    DateTime, Datelike, Days, FixedOffset, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeZone, Utc, Weekday,
};

use crate::values::{any_duration, check_unambiguous};

type Parsed = Result<Option<DateTime<Local>>, String>;

/// Parses `typed` as an absolute time or as a time relative to `now`. Returns `None` if the text does not look like a
/// time.
///
/// # Errors
/// Fails if the text could mean more than one time.
pub fn parse_time(typed: &str, now: DateTime<Local>) -> Parsed {
    let typed = typed.trim();
    if let Ok(time) = DateTime::parse_from_rfc3339(typed) {
        return Ok(Some(time.into()));
    }
    if let Some(distance) = parse_distance(typed)? {
        let distance = chrono::Duration::from_std(distance).ok();
        return Ok(distance.and_then(|distance| now.checked_sub_signed(distance)));
    }
    if let Some(time) = unix_time(typed) {
        return Ok(Some(time.into()));
    }
    Parts::of(typed).map_or(Ok(None), |parts| parts.time(typed, now))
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

/// Parses a distance into the past, such as `10m`, `10m ago`, `an hour ago` or `last week`. Returns `None` for any
/// other form.
///
/// # Errors
/// Fails if the text uses the unit `M`, which could mean minutes or months.
pub fn parse_distance(typed: &str) -> Result<Option<Duration>, String> {
    let mut words: Vec<&str> = typed
        .strip_prefix('-')
        .unwrap_or(typed)
        .split_whitespace()
        .collect();
    words.pop_if(|word| word.eq_ignore_ascii_case("ago"));
    if let [first, _] = &mut words[..]
        && ["a", "an", "one", "last"].contains(&first.to_ascii_lowercase().as_str())
    {
        *first = "1";
    }
    let distance = words.join(" ");
    match any_duration(&distance) {
        Ok(parsed) => check_unambiguous(&distance).map(|()| Some(parsed)),
        Err(_) => Ok(None),
    }
}

/// Formats a time for a message: in the local zone if stdout is a terminal, otherwise in UTC.
pub fn in_message(time: DateTime<Utc>) -> String {
    match io::stdout().is_terminal() {
        true => time.with_timezone(&Local).format("%F %T %z").to_string(),
        false => time.format("%F %T UTC").to_string(),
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

/// The components of a typed time. The words of the date are in lower case.
#[derive(Default)]
struct Parts {
    date: Vec<String>,
    clock: Option<NaiveTime>,
    zone: Option<FixedOffset>,
    /// A zone abbreviation such as `CST`. It cannot be converted to an offset, because several zones may share it.
    zone_name: Option<String>,
    has_weekday: bool,
}

impl Parts {
    fn of(typed: &str) -> Option<Self> {
        let text = typed.to_lowercase().replace(", ", " ");
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let text = text.replace(" am", "am").replace(" pm", "pm");
        let mut parts = Self::default();
        for word in text.split(' ').filter(|word| *word != "at") {
            // ISO 8601 joins the date and the time of day.
            let digit_at = |at: usize| word.as_bytes().get(at).is_some_and(u8::is_ascii_digit);
            let joint = word
                .find(['t', '_'])
                .filter(|&at| at > 0 && digit_at(at - 1) && digit_at(at + 1));
            if let Some(at) = joint {
                parts.date.push(word[..at].to_owned());
                parts.take_clock(&word[at + 1..], true)?;
            } else if word.parse::<Weekday>().is_ok() {
                parts.has_weekday = true;
            } else if let Some(zone) = zone(word) {
                parts
                    .zone
                    .replace(zone)
                    .is_none_or(|other| other == zone)
                    .then_some(())?;
            } else if parts.clock.is_some() && is_zone_name(word) {
                parts.zone_name = Some(word.to_uppercase());
            } else if parts.take_clock(word, false).is_none() {
                parts.date.push(word.to_owned());
            }
        }
        Some(parts)
    }

    /// Parses `word` as a time of day with an optional zone suffix. The colons may be omitted only if `may_be_compact`
    /// is set, as after the `T` of ISO 8601.
    fn take_clock(&mut self, word: &str, may_be_compact: bool) -> Option<()> {
        let (clock, rest) = word.split_at(word.find(['z', '+', '-', 'u']).unwrap_or(word.len()));
        let zone = if rest.is_empty() {
            self.zone
        } else {
            Some(zone(rest)?)
        };
        let clock = match clock {
            "noon" => "12:00".to_owned(),
            "midnight" => "00:00".to_owned(),
            hour if hour.ends_with('m') && !hour.contains(':') => {
                hour.replacen("am", ":00am", 1).replacen("pm", ":00pm", 1)
            }
            hour if may_be_compact && hour.len() == 2 => format!("{hour}:00"),
            clock => clock.replace(',', "."),
        };
        let forms = ["%R", "%T%.f", "%I:%M%P", "%I:%M:%S%P", "%H%M", "%H%M%S%.f"];
        let mut forms = forms
            .iter()
            .filter(|form| may_be_compact || !form.starts_with("%H%M"));
        let clock = forms.find_map(|form| NaiveTime::parse_from_str(&clock, form).ok());
        (self.clock, self.zone) = (Some(clock.filter(|_| self.clock.is_none())?), zone);
        Some(())
    }

    fn time(&self, typed: &str, now: DateTime<Local>) -> Parsed {
        let here = self
            .zone
            .map_or(now.naive_local(), |zone| now.with_timezone(&zone).naive_local());
        let date = self.date.join(" ");
        // Choose the default time of day as `date -d` does: the current time for a word such as `yesterday`, and
        // midnight for a calendar date.
        let (day, clock) = match (date.as_str(), self.clock) {
            ("now" | "today", None) => return Ok(Some(now)),
            ("", None) => return Ok(None),
            ("", Some(_)) if self.has_weekday => return Ok(None),
            ("" | "today", _) => (Some(here.date()), here.time()),
            ("yesterday", _) => (here.date().checked_sub_days(Days::new(1)), here.time()),
            (date, _) => (day_of(date)?, NaiveTime::MIN),
        };
        let Some(time) = day.map(|day| day.and_time(self.clock.unwrap_or(clock))) else {
            return Ok(None);
        };
        match (self.zone, &self.zone_name) {
            (Some(zone), _) => Ok(zone.from_local_datetime(&time).single().map(Into::into)),
            (None, Some(name)) => Err(format!(
                "{typed} is ambiguous: zones share names like {name}. Write the offset, as in +01:00, or nothing for local time"
            )),
            // When daylight saving time begins or ends, a local time may not exist or may occur twice.
            (None, None) => Local.from_local_datetime(&time).single().map(Some).ok_or_else(|| {
                format!("{typed} is not one moment here, because the clocks were changed: add the zone, as in {time:?}+01:00")
            }),
        }
    }
}

fn day_of(date: &str) -> Result<Option<NaiveDate>, String> {
    let parse = |forms: &[&str]| {
        let mut days = forms
            .iter()
            .filter_map(|form| NaiveDate::parse_from_str(date, form).ok());
        // Require a four-digit year, because chrono also accepts years of one or two digits.
        days.find(|day| (1000..10_000).contains(&day.year()))
    };
    let forms = [
        "%F", "%Y/%m/%d", "%Y.%m.%d", "%d.%m.%Y", "%d %B %Y", "%d-%B-%Y", "%B %d %Y",
    ];
    let compact = (date.len() == 8).then(|| parse(&["%Y%m%d"])).flatten();
    match parse(&forms).or(compact) {
        None if parse(&["%d/%m/%Y", "%m/%d/%Y", "%d-%m-%Y", "%m-%d-%Y"]).is_some() => Err(format!(
            "{date} is ambiguous: the day or the month may come first. Write year-month-day"
        )),
        day => Ok(day),
    }
}

/// Parses a UTC offset such as `z`, `utc`, `+01`, `+0100`, `+01:00` or `utc+1`.
fn zone(word: &str) -> Option<FixedOffset> {
    let offset = word
        .strip_prefix("utc")
        .or(word.strip_prefix("gmt"))
        .unwrap_or(word);
    let (sign, digits) = match offset.split_at_checked(1) {
        _ if word == "z" || offset.is_empty() && !word.is_empty() => return FixedOffset::east_opt(0),
        Some(("+", digits)) => (1, digits),
        Some(("-", digits)) => (-1, digits),
        _ => return None,
    };
    let compact = (digits.len() == 4).then(|| digits.split_at_checked(2)).flatten();
    let (hours, minutes) = digits.split_once(':').or(compact).unwrap_or((digits, "0"));
    let (hours, minutes) = (
        hours.parse::<u8>().ok()?,
        minutes.parse::<u8>().ok().filter(|it| *it < 60)?,
    );
    FixedOffset::east_opt(sign * (i32::from(hours) * 3600 + i32::from(minutes) * 60))
}

fn is_zone_name(word: &str) -> bool {
    let is_month = word.parse::<chrono::Month>().is_ok();
    (3..=4).contains(&word.len())
        && word.ends_with('t')
        && word.bytes().all(|byte| byte.is_ascii_lowercase())
        && !is_month
}
