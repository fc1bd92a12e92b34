//! Computes the time slider of a folder. A *stop* is a moment that the user can select on the slider.
//!
//! There is a stop for each snapshot, after each burst of changes, and before each burst that changes or deletes files.
//! The distance between two stops grows with the logarithm of the time between them. So every stop can be selected, and
//! a long pause still looks long.

use std::collections::BTreeMap;
use std::time::Duration;

use askama::Template;
use minfs_client::proto::v1::Snapshot;
use minfs_client::tree::{Changes, Effect, PAUSE_MS};
use minfs_client::{Client, Error, Moment};

use crate::failure::Result;
use crate::place::PageLocation;
use crate::response::{self, Response};
use crate::text::{Time, number};
use crate::visit::Visit;

/// The time limit for reading the history of a folder.
const READING: Duration = Duration::from_millis(700);

/// If a folder has more files and kept versions than this, its history is not read, because that would take longer than
/// [`READING`].
const MAX_FILES: u64 = 20_000;

const MAX_BURSTS: usize = 100;
const MAX_SNAPSHOTS: usize = 40;

/// The times that the slider offers for a folder whose history was not read completely, in minutes before the present.
const GRID: [i64; 14] = [1, 2, 5, 10, 30, 60, 120, 360, 720, 1440, 2880, 4320, 7200, 10_080];

/// The length of the slider. `LABELS` is the minimum distance between two labels on it, and `HEIGHT` is the height of
/// the highest bar in pixels.
const LENGTH: f64 = 1000.0;
const LABELS: u32 = 150;
const HEIGHT: f64 = 34.0;

/// How many files were added, changed and deleted.
type Counts = [u64; 3];
const KINDS: [&str; 3] = ["added", "changed", "deleted"];

#[derive(Clone, Copy, Debug, PartialEq)]
struct Burst {
    first: u64,
    last: u64,
    counts: Counts,
}

impl Burst {
    fn take(&mut self, later: Burst) {
        self.last = later.last;
        self.counts = [0, 1, 2].map(|kind| self.counts[kind] + later.counts[kind]);
    }

    fn only_adds(&self) -> bool {
        self.counts[1..] == [0, 0]
    }
}

struct Bar {
    kind: &'static str,
    top: u32,
    height: u32,
}

#[derive(Default)]
struct Stop {
    /// The stamp (position in the order of all changes) that this stop on the time slider selects, or 0 for the
    /// present.
    at: u64,
    ms: i64,
    position: u32,
    counts: Counts,
    bars: Vec<Bar>,
    snapshots: Vec<String>,
    has_label: bool,
}

impl Stop {
    fn x(&self) -> String {
        format!("{}%", f64::from(self.position) * 100.0 / LENGTH)
    }

    fn what(&self) -> String {
        let changes = KINDS.iter().zip(self.counts).filter(|(_, count)| *count > 0);
        let changes = changes.map(|(kind, count)| format!("{} {kind}", number(count)));
        let snapshots = self.snapshots.iter().map(|name| format!("snapshot {name}"));
        changes.chain(snapshots).collect::<Vec<_>>().join(", ")
    }
}

#[derive(Template)]
#[template(path = "axis.html")]
struct Axis {
    stops: Vec<Stop>,
    is_complete: bool,
}

pub(crate) async fn axis(visit: &Visit) -> Result<Response> {
    let client = visit.client();
    let place = visit.params().present_place()?;
    let (past, (changes, is_complete)) = tokio::try_join!(client.snapshots(), changes(client, &place))?;
    let now = Time::now().0;
    let mut stops = BTreeMap::<u64, Stop>::new();
    let bursts = bursts(changes.range(past.horizon + 1..));
    // Users look for the moment directly before a destructive burst, so that is a stop, too.
    let begins = bursts
        .iter()
        .enumerate()
        .filter(|(index, burst)| *index == 0 || !burst.only_adds());
    let before = begins.map(|(_, burst)| burst.first - 1);
    let grid = GRID
        .iter()
        .filter(|_| !is_complete)
        .map(|minutes| Moment::corrected(now - minutes * 60_000, &past).number());
    for at in before.chain(grid.filter(|at| *at > past.horizon)) {
        stops.entry(at).or_default();
    }
    for burst in bursts {
        stops.entry(burst.last).or_default().counts = burst.counts;
    }
    let mut snapshots = past.snapshots;
    snapshots.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.at));
    for Snapshot { name, at } in snapshots.into_iter().take(MAX_SNAPSHOTS) {
        stops.entry(at).or_default().snapshots.push(name);
    }
    let stops = stops.into_iter().map(|(at, stop)| Stop {
        at,
        ms: Time::of_change(at).0,
        ..stop
    });
    let mut stops: Vec<_> = stops
        .chain([Stop {
            ms: now,
            ..Stop::default()
        }])
        .collect();
    lay_out(&mut stops);
    Ok(response::whole(
        response::HTML,
        Axis { stops, is_complete }.render()?,
    ))
}

/// Returns the number of changes below a folder at each stamp, and whether the result is complete. Changes in earlier
/// folders with the same path are included.
async fn changes(client: &Client, place: &PageLocation) -> Result<(BTreeMap<u64, Counts>, bool), Error> {
    let folder = client.stat_link(place.path.as_str()).await;
    if folder.is_ok_and(|folder| folder.files + folder.version_files > MAX_FILES) {
        return Ok((BTreeMap::new(), false));
    }
    let changes = match tokio::time::timeout(READING, Changes::read(client, place.path.as_str(), None)).await
    {
        Ok(Ok(changes)) => changes,
        Ok(Err(error)) if !error.is_user_mistake() && !matches!(error, Error::Denied(_)) => {
            return Err(error);
        }
        Ok(Err(_)) | Err(_) => return Ok((BTreeMap::new(), false)),
    };
    let mut counts = BTreeMap::<u64, Counts>::new();
    for event in changes.events() {
        let kind = match event.effect {
            Effect::Added => 0,
            // Every `minfs sync` sets the times of folders.
            Effect::Attributes if event.is_folder => continue,
            Effect::Changed | Effect::Attributes => 1,
            Effect::Deleted => 2,
        };
        counts.entry(event.at.number()).or_default()[kind] += 1;
    }
    Ok((counts, changes.hidden.is_empty()))
}

fn bursts<'a>(changes: impl Iterator<Item = (&'a u64, &'a Counts)>) -> Vec<Burst> {
    let pause =
        |earlier: &Burst, later: &Burst| Time::of_change(later.first).0 - Time::of_change(earlier.last).0;
    let mut bursts: Vec<Burst> = Vec::new();
    for (&at, &counts) in changes.filter(|(_, counts)| **counts != [0; 3]) {
        let change = Burst {
            first: at,
            last: at,
            counts,
        };
        match bursts.last_mut() {
            // A change or delete never joins a burst that only adds files, because users look for the moment just
            // before it.
            Some(last) if pause(last, &change) <= PAUSE_MS && (change.only_adds() || !last.only_adds()) => {
                last.take(change)
            }
            _ => bursts.push(change),
        }
    }
    // Merge bursts until at most `MAX_BURSTS` remain. Each pause is weighted relative to its age, so old bursts are
    // merged first.
    let newest = bursts.last().map_or(0, |last| Time::of_change(last.last).0);
    let weight = |index: &usize| {
        let age = newest - Time::of_change(bursts[*index].first).0;
        (pause(&bursts[index - 1], &bursts[*index]) + 1) * 1_000_000 / (age + PAUSE_MS)
    };
    let mut starts: Vec<_> = (1..bursts.len()).collect();
    starts.sort_by_cached_key(|index| std::cmp::Reverse(weight(index)));
    starts.truncate(MAX_BURSTS - 1);
    let mut joined: Vec<Burst> = Vec::new();
    for (index, burst) in bursts.into_iter().enumerate() {
        match joined.last_mut().filter(|_| !starts.contains(&index)) {
            Some(last) => last.take(burst),
            None => joined.push(burst),
        }
    }
    joined
}

fn lay_out(stops: &mut [Stop]) {
    let distance = |pair: &[Stop]| 1.0 + ((pair[1].ms - pair[0].ms).max(0) as f64 / 1000.0).ln_1p() / 4.0;
    let distances: Vec<_> = stops.windows(2).map(distance).chain([0.0]).collect();
    let whole = distances.iter().sum::<f64>();
    let mut behind = 0.0;
    let weight = |counts: &Counts| (counts.iter().sum::<u64>() as f64).ln_1p();
    let most = stops.iter().map(|stop| weight(&stop.counts)).fold(3.0, f64::max);
    let mut labeled = None;
    for (stop, distance) in stops.iter_mut().zip(distances) {
        stop.position = if stop.at == 0 {
            LENGTH
        } else {
            behind / whole * LENGTH
        }
        .round() as u32;
        behind += distance;
        stop.has_label = stop.position + LABELS <= LENGTH as u32
            && labeled.is_none_or(|last| stop.position >= last + LABELS);
        labeled = stop.has_label.then_some(stop.position).or(labeled);
        let per_file = HEIGHT * weight(&stop.counts) / most / stop.counts.iter().sum::<u64>() as f64;
        let mut top = 42_u32;
        for (kind, count) in KINDS.into_iter().zip(stop.counts).filter(|(_, count)| *count > 0) {
            let height = (per_file * count as f64).max(3.0) as u32;
            top = top.saturating_sub(height);
            stop.bars.push(Bar { kind, top, height });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: i64) -> u64 {
        Moment::time(ms).number()
    }

    #[test]
    fn there_is_a_stop_before_files_are_harmed_however_soon() {
        let changes = BTreeMap::from([
            (at(10), [1, 0, 0]),
            (at(11), [1, 0, 0]),
            (at(12), [0, 1, 0]),
            (at(13), [1, 0, 1]),
            (at(9000), [1, 0, 0]),
        ]);
        let found: Vec<_> = bursts(changes.iter())
            .iter()
            .map(|burst| (burst.last, burst.counts))
            .collect();
        assert_eq!(
            found,
            [(at(11), [2, 0, 0]), (at(13), [1, 1, 1]), (at(9000), [1, 0, 0])]
        );
    }

    #[test]
    fn of_many_bursts_the_newest_keep_their_stops_and_no_change_is_lost() {
        let changes: BTreeMap<_, _> = (1..=5000)
            .map(|minute| (at(minute * 60_000), [0, 1, 0]))
            .collect();
        let found = bursts(changes.iter());
        assert_eq!(found.len(), MAX_BURSTS);
        assert_eq!(found.iter().map(|burst| burst.counts[1]).sum::<u64>(), 5000);
        assert!(found.iter().rev().take(10).all(|burst| burst.counts[1] == 1));
    }
}
