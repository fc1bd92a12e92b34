//! Earlier times as people write them. A time without a zone is a local time. What could mean several moments is refused.

use std::time::Duration;

use chrono::{DateTime, Days, Local, NaiveDateTime, NaiveTime, TimeZone};

use crate::values::check_unambiguous;

/// The time that `typed` means. `None`: it has none of the forms of a time.
///
/// # Errors
/// It could mean several times.
pub fn parse_time(typed: &str, now: DateTime<Local>) -> Result<Option<DateTime<Local>>, String> {
    let typed = typed.trim();
    let without_seconds = |_| DateTime::parse_from_str(typed, "%Y-%m-%dT%H:%M%#z");
    if let Ok(time) = DateTime::parse_from_rfc3339(typed).or_else(without_seconds) {
        return Ok(Some(time.with_timezone(&Local)));
    }
    let forms = ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%dT%H:%M"];
    let with_t = typed.replacen(' ', "T", 1);
    let dated = forms
        .iter()
        .find_map(|form| NaiveDateTime::parse_from_str(&with_t, form).ok());
    if let Some(local) = dated.or_else(|| of_day(typed, now)) {
        // When clocks change, an hour is missing, and another one comes twice.
        return match Local.from_local_datetime(&local).single() {
            Some(time) => Ok(Some(time)),
            None => Err(format!(
                "{typed} is not one moment here, because the clocks were changed: add the zone, as in {local:?}+01:00"
            )),
        };
    }
    let distance = parse_distance(typed)?.and_then(|distance| chrono::Duration::from_std(distance).ok());
    Ok(distance.and_then(|distance| now.checked_sub_signed(distance)))
}

/// `10m`, `10m ago`. `None`: it has another form.
///
/// # Errors
/// It could mean minutes or months.
pub fn parse_distance(typed: &str) -> Result<Option<Duration>, String> {
    let distance = typed.strip_suffix(" ago").unwrap_or(typed);
    let Ok(parsed) = humantime::parse_duration(distance) else {
        return Ok(None);
    };
    check_unambiguous(distance).map(|()| Some(parsed))
}

/// `12:30`, `today 12:30`, `yesterday 12:30`.
fn of_day(typed: &str, now: DateTime<Local>) -> Option<NaiveDateTime> {
    let (day, time) = typed.split_once(' ').unwrap_or(("today", typed));
    let forms = ["%H:%M", "%H:%M:%S%.f"];
    let time = forms
        .iter()
        .find_map(|form| NaiveTime::parse_from_str(time.trim(), form).ok())?;
    let today = now.date_naive();
    let day = match day {
        "today" => today,
        "yesterday" => today.checked_sub_days(Days::new(1))?,
        _ => return None,
    };
    Some(day.and_time(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_people_write_them() {
        let local = |text: &str| {
            let naive = NaiveDateTime::parse_from_str(text, "%Y-%m-%d %H:%M:%S").unwrap();
            Local.from_local_datetime(&naive).unwrap()
        };
        let now = local("2026-12-17 15:00:00");
        for (typed, meant) in [
            ("2026-12-16T07:30", "2026-12-16 07:30:00"),
            ("2026-12-16 07:30:05", "2026-12-16 07:30:05"),
            ("12:30", "2026-12-17 12:30:00"),
            ("today 12:30:01", "2026-12-17 12:30:01"),
            ("yesterday 14:00", "2026-12-16 14:00:00"),
            ("10m", "2026-12-17 14:50:00"),
            ("1h 30m ago", "2026-12-17 13:30:00"),
            ("2days ago", "2026-12-15 15:00:00"),
        ] {
            assert_eq!(parse_time(typed, now).unwrap(), Some(local(meant)), "{typed}");
        }
        let zoned = parse_time("2026-12-17T07:00:00.123+02:00", now).unwrap().unwrap();
        assert_eq!(zoned.timestamp_millis(), 1_797_483_600_123);
        let minute = parse_time("2026-12-17T05:00Z", now).unwrap().unwrap();
        assert_eq!(minute.timestamp_millis(), 1_797_483_600_000);
        for other in [
            "",
            "before-update",
            "2026-12-17",
            "noon",
            "10",
            "yesterday",
            "monday 12:30",
            "25:00",
        ] {
            assert_eq!(parse_time(other, now).unwrap(), None, "{other}");
        }
    }
}
