//! Compares two systems that did the same work in turns, in a table on the terminal.

use std::time::{Duration, Instant};

use futures::StreamExt;

/// What one system did in one round.
#[derive(Clone, Copy)]
pub struct Round {
    /// Files or objects a second.
    pub rate: f64,
    /// Milliseconds of processor time for each, in the processes that the bench counts.
    pub used: f64,
}

/// The rounds of both systems.
pub type Rounds = [Vec<Round>; 2];

/// The order of the systems in a round. It changes, because the first one is often faster.
pub fn turns(round: usize) -> [usize; 2] {
    [round % 2, 1 - round % 2]
}

/// Does `work` so many times. `used`: the processor time of the system so far.
pub async fn round(
    count: usize,
    at_once: usize,
    used: impl Fn() -> Duration,
    work: impl AsyncFn(usize),
) -> Round {
    // Nobody pays for what the other system has left unflushed.
    rustix::fs::sync();
    let before = used();
    let begun = Instant::now();
    futures::stream::iter(0..count)
        .for_each_concurrent(at_once, |n| work(n))
        .await;
    Round {
        rate: count as f64 / begun.elapsed().as_secs_f64(),
        used: (used() - before).as_secs_f64() * 1000.0 / count as f64,
    }
}

/// Prints the head of a table.
pub fn begin(what: &str, systems: [&str; 2]) {
    begin_with(what, systems, "ms of CPU time");
}

/// Prints the head of a table whose last column has another `cost`.
pub fn begin_with(what: &str, [first, second]: [&str; 2], cost: &str) {
    println!("\n| {what} a second | {first} | {second} | ratio | {cost} |\n|---|---:|---:|---:|---:|");
}

/// Prints a row.
pub fn row(name: &str, rounds: &Rounds) {
    let ratios = spread(
        rounds[0]
            .iter()
            .zip(&rounds[1])
            .map(|(first, second)| first.rate / second.rate),
    );
    let rates = rounds
        .each_ref()
        .map(|rounds| text(spread(rounds.iter().map(|round| round.rate))));
    let used = rounds
        .each_ref()
        .map(|rounds| figure(spread(rounds.iter().map(|round| round.used))[1]));
    println!(
        "| {name} | {} | {} | {} |",
        rates.join(" | "),
        text(ratios),
        used.join(", ")
    );
}

/// The least value, the median and the greatest one.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [0, values.len() / 2, values.len() - 1].map(|index| values[index])
}

fn text(spread: [f64; 3]) -> String {
    let [least, median, most] = spread.map(figure);
    format!("{median} ({least}–{most})")
}

/// A number for a table. Three digits are enough.
fn figure(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        ..100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}
