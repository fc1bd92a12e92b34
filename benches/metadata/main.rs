//! Benchmarks the MetaServer against a three-node etcd that does the same work. The two systems are measured
//! alternately in one run.
//!
//! ```text
//! scripts/bench.sh            (or: cargo bench --bench metadata -- --help)
//! ```
//!
//! Begin reading at `main`. In each round it starts fresh servers, measures every cell (a combination of an operation
//! and a number of clients), and writes the results. `closed_loop` generates the load, and `minfs` and `etcd` implement
//! the interface in `system`. `docs/performance/methods.md` says what is measured.
//!
//! This process generates all load on one thread. The servers are its child processes, and are stopped when it
//! finishes, fails or is interrupted.
#![allow(clippy::unwrap_used)]

mod closed_loop;
mod cpu;
mod etcd;
mod etcd_records;
mod etcd_wire;
mod flushes;
mod machine;
mod minfs;
mod operation;
mod report;
mod results;
mod run;
mod settings;
mod site;
#[path = "../../tests/support/mod.rs"]
mod support;
mod system;
mod workload;

use std::fs;
use std::process::ExitCode;

use flushes::Flushes;
use machine::Facts;
use report::{Report, thousands};
use results::{Cell, Results, Row};
use settings::{Kind, Settings};
use site::{Rates, Site};

fn main() -> ExitCode {
    run::run(measure())
}

async fn measure() -> Result<(), String> {
    let settings = &Settings::from_arguments()?;
    support::process::require_optimized();
    machine::check_disk()?;
    let facts = machine::facts();
    // This comes first, so that a system that does not flush is not measured at all.
    let flushes = count_flushes(settings).await?;
    let mut results = Results::default();
    let mut rates = Rates::default();
    if settings.verify_flush {
        let mut text = String::new();
        report::flushes(&mut text, flushes.as_deref());
        println!("{text}");
        return Ok(());
    }
    for round in 1..=settings.rounds {
        measure_round(round, settings, &mut results, &mut rates).await?;
        save(settings, &facts, flushes.as_deref(), &results)?;
    }
    Ok(())
}

async fn count_flushes(settings: &Settings) -> Result<Option<Vec<Flushes>>, String> {
    if !flushes::possible() {
        return if settings.verify_flush {
            Err("strace is missing: install Debian's strace".to_owned())
        } else {
            Ok(None)
        };
    }
    let mut all = Vec::new();
    // Lease reads do not change how a create works.
    for kind in settings.systems.iter().filter(|kind| **kind != Kind::MinfsLease) {
        eprintln!("counting the flushes of {}", kind.label());
        let system = site::start(*kind).await?;
        all.extend(flushes::count(*kind, system.as_ref()).await?);
    }
    Ok(Some(all))
}

async fn measure_round(
    round: usize,
    settings: &Settings,
    results: &mut Results,
    rates: &mut Rates,
) -> Result<(), String> {
    let mut sites = Vec::new();
    for kind in &settings.systems {
        sites.push(Site::open(*kind, settings).await?);
    }
    for operation in &settings.operations {
        for (turn, clients) in settings.clients.iter().enumerate() {
            // Each round begins with another system. This evens out the effects that one system has on the next.
            let mut order: Vec<usize> = (0..sites.len())
                .filter(|n| sites[*n].kind().does(*operation))
                .collect();
            let first = (round + turn) % order.len().max(1);
            order.rotate_left(first);
            for n in order {
                site::quiet(&sites).await?;
                let row = sites[n]
                    .measure(round, *operation, *clients, settings, rates)
                    .await?;
                tell(&row, settings);
                results.rows.push(row);
            }
        }
    }
    Ok(())
}

fn tell(row: &Row, settings: &Settings) {
    let Cell {
        kind,
        operation,
        clients,
    } = row.cell;
    let [p50, p99, ..] = row.latencies;
    eprintln!(
        "round {} of {}: {:<22} {clients:>5} clients  {:<20} {:>9} a second, p50 {} µs, p99 {} µs",
        row.round,
        settings.rounds,
        operation.label(),
        kind.label(),
        thousands(row.rate()),
        thousands(p50),
        thousands(p99)
    );
}

fn save(
    settings: &Settings,
    facts: &Facts,
    flushes: Option<&[Flushes]>,
    results: &Results,
) -> Result<(), String> {
    let report = Report {
        settings,
        facts,
        flushes,
        results,
    };
    let out = &settings.out;
    let failed = |error| format!("{}: {error}", out.display());
    fs::create_dir_all(out).map_err(failed)?;
    fs::write(out.join("results.md"), report.markdown()).map_err(failed)?;
    fs::write(out.join("results.csv"), results.csv()).map_err(failed)?;
    println!("\n{}\nwritten to {}\n", report.summary(), out.display());
    Ok(())
}
