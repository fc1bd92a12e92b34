//! Measures what ten million files cost a MetaServer, and how much it gains from a second core.
//!
//!     cargo bench --bench size -- --help
//!
//! `main` runs the selected phases; each prints its result at once. With `--dir` the data stay, so that the phases can
//! run one by one. `docs/performance/methods.md` says what is measured. The servers are children of this
//! process. They end with it: at a normal end, after an error, and after an interruption.
#![allow(clippy::unwrap_used)]

mod blocks;
mod bulk;
#[path = "../metadata/closed_loop.rs"]
#[allow(dead_code)]
mod closed_loop;
mod cores;
#[path = "../metadata/cpu.rs"]
#[allow(dead_code)]
mod cpu;
mod footprint;
#[path = "../metadata/machine.rs"]
#[allow(dead_code)]
mod machine;
mod nodes;
#[path = "../metadata/operation.rs"]
#[allow(dead_code)]
mod operation;
mod rates;
mod restarts;
#[path = "../common/run.rs"]
mod run;
mod settings;
#[path = "../../tests/support/mod.rs"]
mod support;
mod system;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use nodes::Site;
use rates::Target;
use settings::{Phase, Settings};

fn main() -> ExitCode {
    run::run(measure())
}

async fn measure() -> Result<(), String> {
    let settings = &Settings::from_arguments()?;
    machine::check_disk()?;
    let temporary = tempfile::TempDir::new().map_err(|error| error.to_string())?;
    let dir = settings
        .dir
        .clone()
        .unwrap_or_else(|| temporary.path().to_owned());
    let binary = binary(settings);
    for phase in &settings.phases {
        phase_of(*phase, &dir, &binary, settings).await?;
    }
    Ok(())
}

async fn phase_of(phase: Phase, dir: &Path, binary: &Path, settings: &Settings) -> Result<(), String> {
    match phase {
        Phase::OneNode => cores::one_node(dir, binary, settings).await,
        Phase::ThreeNodes => cores::three_nodes(dir, binary, settings).await,
        Phase::Blocks => blocks::blocks().await,
        Phase::Load => large(dir, binary, settings).await.map(drop),
        Phase::Disk => footprint::disk(&large(dir, binary, settings).await?, settings.files),
        Phase::Snapshot | Phase::Memory | Phase::Rates | Phase::Restart | Phase::Refill => {
            let mut site = large(dir, binary, settings).await?;
            site.start_all().await?;
            running(phase, &mut site, dir, binary, settings).await?;
            site.stop().await
        }
    }
}

/// The phases that need the large tree and its running nodes.
async fn running(
    phase: Phase,
    site: &mut Site,
    dir: &Path,
    binary: &Path,
    settings: &Settings,
) -> Result<(), String> {
    match phase {
        Phase::Snapshot => {
            for round in 0..settings.rounds {
                footprint::snapshot(site, round).await?;
            }
        }
        Phase::Memory => {
            footprint::resident(site, "just started");
            let target = Target::new(String::new(), site, settings.files, settings).await?;
            for operation in &settings.operations {
                for clients in &settings.clients {
                    target.measure(*operation, *clients, settings).await?;
                }
            }
            footprint::resident(site, "after some seconds of load");
        }
        Phase::Rates => {
            let mut small = bulk::tree(&dir.join("small"), 3, binary, settings.small).await?;
            small.start_all().await?;
            let targets = [
                Target::new("few files".to_owned(), &mut small, settings.small, settings).await?,
                Target::new("many files".to_owned(), site, settings.files, settings).await?,
            ];
            rates::compare(&targets, settings).await?;
            small.stop().await?;
        }
        Phase::Restart => {
            for _ in 0..settings.rounds {
                restarts::restarts(site).await?;
            }
        }
        Phase::Refill => restarts::refill(site).await?,
        Phase::Load | Phase::Disk | Phase::Blocks | Phase::OneNode | Phase::ThreeNodes => {}
    }
    Ok(())
}

async fn large(dir: &Path, binary: &Path, settings: &Settings) -> Result<Site, String> {
    bulk::tree(&dir.join("large"), 3, binary, settings.files).await
}

fn binary(settings: &Settings) -> PathBuf {
    let built = || support::process::program("metaserver");
    settings.binary.clone().unwrap_or_else(built)
}
