//! `--at`: which earlier moment a command shows.
//!
//! A time without a zone is a local time. What could mean several moments is refused, and so is a time at which the cluster
//! did not exist.

use chrono::{DateTime, Days, Local, NaiveDateTime, NaiveTime, TimeZone};
use clap::Args;
use minfs_client::{Client, Error, Moment};
use minfs_daemon::values::check_unambiguous;

use super::Failure;

const FORMS: &str = "2026-12-17T07:00:00Z, '2026-12-17 07:00', 'yesterday 14:00', 12:30, '10m ago', or the name of a snapshot";

/// The option `--at`.
#[derive(Debug, Args)]
pub(super) struct At {
    /// Read an earlier moment: 2026-12-17T07:00, 12:30, 'yesterday 14:00', '10m ago', or the name of a snapshot.
    /// Times without a zone are local
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
}

impl From<&str> for At {
    fn from(typed: &str) -> Self {
        let at = Some(typed.to_owned());
        Self { at }
    }
}

impl At {
    /// Whether the option was given.
    pub(super) fn is_given(&self) -> bool {
        self.at.is_some()
    }

    /// The client that reads this moment.
    pub(super) async fn client(&self, client: &Client) -> Result<Client, Failure> {
        match &self.at {
            None => Ok(client.clone()),
            Some(typed) => Ok(client.at(find(client, typed).await?)),
        }
    }
}

async fn find(client: &Client, typed: &str) -> Result<Moment, Failure> {
    let now = Local::now();
    if let Some(time) = parse(typed, now)? {
        if time > now {
            let message = format!("{typed} is in the future: {}", time.to_rfc3339());
            return Err(Failure::Usage(message));
        }
        let moment = Moment::time(time.timestamp_millis());
        // The servers refuse the root before the cluster existed. For another path they would only say "not found".
        return match client.at(moment).stat("/").await {
            Ok(_) | Err(Error::Denied(_)) => Ok(moment),
            Err(error) => Err(error.into()),
        };
    }
    let snapshots = client.snapshots().await?.snapshots;
    match snapshots.iter().find(|snapshot| snapshot.name == typed) {
        Some(snapshot) => Ok(Moment::of_change(snapshot.at)),
        None => Err(Error::NotFound(format!("no snapshot or time: {typed} (possible: {FORMS})")).into()),
    }
}

/// Whether `--at` reads the text as a time.
pub(super) fn is_time(text: &str) -> bool {
    !matches!(parse(text, Local::now()), Ok(None))
}

/// The time that `typed` means. `None`: it has none of the forms of a time.
fn parse(typed: &str, now: DateTime<Local>) -> Result<Option<DateTime<Local>>, Failure> {
    let typed = typed.trim();
    if let Ok(time) = DateTime::parse_from_rfc3339(typed) {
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
            None => Err(Failure::Usage(format!(
                "{typed} is not one moment here, because the clocks were changed: add the zone, as in {local:?}+01:00"
            ))),
        };
    }
    let distance = typed.strip_suffix(" ago").unwrap_or(typed);
    let Ok(parsed) = humantime::parse_duration(distance) else {
        return Ok(None);
    };
    check_unambiguous(distance).map_err(Failure::Usage)?;
    let distance = chrono::Duration::from_std(parsed).ok();
    Ok(distance.and_then(|distance| now.checked_sub_signed(distance)))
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
            assert_eq!(parse(typed, now).unwrap(), Some(local(meant)), "{typed}");
        }
        let zoned = parse("2026-12-17T07:00:00.123+02:00", now).unwrap().unwrap();
        assert_eq!(zoned.timestamp_millis(), 1_797_483_600_123);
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
            assert_eq!(parse(other, now).unwrap(), None, "{other}");
        }
    }
}
