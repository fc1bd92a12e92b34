//! Compares two systems that did the same work in turns: a table on the terminal, and a plot of the ratios.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::StreamExt;
use plotters::prelude::*;

/// What one system did in one round.
#[derive(Clone, Copy)]
pub struct Round {
    /// Files or objects a second.
    pub rate: f64,
    /// Milliseconds of processor time for each, in all servers and the client.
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
    let (before, begun) = (used(), Instant::now());
    futures::stream::iter(0..count)
        .for_each_concurrent(at_once, |n| work(n))
        .await;
    Round {
        rate: count as f64 / begun.elapsed().as_secs_f64(),
        used: (used() - before).as_secs_f64() * 1000.0 / count as f64,
    }
}

/// A table whose rows are printed as they come.
pub struct Table {
    title: String,
    ratios: Vec<(String, [f64; 3])>,
}

impl Table {
    pub fn begin(what: &str, [first, second]: [&str; 2]) -> Table {
        println!(
            "\n| {what} a second | {first} | {second} | ratio | ms of processor time |\n|---|---:|---:|---:|---:|"
        );
        Table {
            title: format!("{what} a second: {first} ÷ {second}"),
            ratios: Vec::new(),
        }
    }

    pub fn row(&mut self, name: String, rounds: &Rounds) {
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
        self.ratios.push((name, ratios));
    }

    /// Draws the ratios into this file of the directory `MINFS_BENCH_PLOTS`, if that is set.
    pub fn plot(self, file: &str) {
        let Some(dir) = std::env::var_os("MINFS_BENCH_PLOTS") else {
            return;
        };
        let (path, rows) = (Path::new(&dir).join(file), self.ratios.len() as i32);
        let root = SVGBackend::new(&path, (900, 100 + 32 * rows as u32)).into_drawing_area();
        root.fill(&WHITE).unwrap();
        let most = self
            .ratios
            .iter()
            .map(|(_, ratios)| ratios[2])
            .fold(1.0, f64::max);
        let mut chart = ChartBuilder::on(&root)
            .caption(&self.title, ("sans-serif", 20))
            .margin(12)
            .x_label_area_size(40)
            .y_label_area_size(260)
            .build_cartesian_2d(0.0..most * 1.05, -rows..1)
            .unwrap();
        let name = |y: &i32| {
            self.ratios
                .get(-y as usize)
                .map_or(String::new(), |(name, _)| name.clone())
        };
        chart
            .configure_mesh()
            .max_light_lines(0)
            .y_labels(rows as usize + 2)
            .y_label_formatter(&name)
            .label_style(("sans-serif", 15))
            .x_desc("least, median and most of the rounds")
            .draw()
            .unwrap();
        chart
            .draw_series(LineSeries::new([(1.0, -rows), (1.0, 1)], BLACK))
            .unwrap();
        let bars = (0..).zip(&self.ratios).map(|(row, (_, [least, median, most]))| {
            ErrorBar::new_horizontal(-row, *least, *median, *most, RGBColor(0, 114, 178).filled(), 10)
        });
        chart.draw_series(bars).unwrap();
        root.present().unwrap();
    }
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
