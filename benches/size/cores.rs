//! Measures what a second core gains for one node, and the effect of `server.grpc_threads` on one or two cores.
//!
//! `main` calls this module. The first measurement uses a single node, so that no follower uses a core. The node is
//! pinned to one core or to two, and the process of the clients is pinned to both cores or to the second one. The
//! second measurement uses the usual three nodes, not pinned. The sites of all variants run at the same time. They are
//! measured in turns, and their trees have the same size.

use std::path::Path;

use crate::bulk;
use crate::nodes::{DEFAULT, Site, Variant};
use crate::rates::{Target, compare, round_of, tell};
use crate::settings::Settings;

/// Values of `server.grpc_threads`; `auto` gives 0 on this machine.
const THREADS: [&str; 3] = ["0", "1", "2"];

/// The cores of the single node, and the cores of its clients.
const PLACES: [(&str, &str); 4] = [("0", "0,1"), ("0", "1"), ("0,1", "0,1"), ("0,1", "1")];

/// Measures a single node in all places. Prints each result at once.
pub async fn one_node(dir: &Path, binary: &Path, settings: &Settings) -> Result<(), String> {
    let processors = std::thread::available_parallelism().map_or(0, usize::from);
    if processors < 2 {
        return Err("this phase needs two processors, but there is only one".to_owned());
    }
    let mut sites = all(&dir.join("one-node"), 1, binary, settings).await?;
    let targets = targets(&mut sites, settings).await?;
    for operation in &settings.operations {
        for clients in &settings.clients {
            let mut cells = vec![vec![Vec::new(); targets.len()]; PLACES.len()];
            for round in 0..settings.rounds {
                for place in 0..PLACES.len() {
                    let place = (place + round) % PLACES.len();
                    let (node, client) = PLACES[place];
                    for site in &sites {
                        pin(site.process(0), node)?;
                    }
                    pin(std::process::id(), client)?;
                    round_of(round, &targets, *operation, *clients, settings, &mut cells[place]).await?;
                }
            }
            for ((node, client), cells) in PLACES.iter().zip(&cells) {
                println!("one node on {node}, clients on {client}:");
                tell(&targets, *operation, *clients, cells);
            }
        }
    }
    // New child processes inherit the cores of this process.
    pin(std::process::id(), "0,1")?;
    stop(sites).await
}

/// Measures three nodes. The operating system chooses their cores.
pub async fn three_nodes(dir: &Path, binary: &Path, settings: &Settings) -> Result<(), String> {
    let mut sites = all(&dir.join("three-nodes"), 3, binary, settings).await?;
    let targets = targets(&mut sites, settings).await?;
    println!("three nodes:");
    compare(&targets, settings).await?;
    stop(sites).await
}

/// Starts a site for each number of threads.
async fn all(dir: &Path, nodes: usize, binary: &Path, settings: &Settings) -> Result<Vec<Site>, String> {
    let mut sites = Vec::new();
    for threads in THREADS {
        let dir = dir.join(format!("grpc-threads-{threads}"));
        let mut site = bulk::tree(&dir, nodes, binary, settings.small).await?;
        let variant = Variant {
            grpc_threads: threads,
            ..DEFAULT
        };
        (0..nodes).try_for_each(|n| site.start(n, variant))?;
        sites.push(site);
    }
    Ok(sites)
}

async fn stop(sites: Vec<Site>) -> Result<(), String> {
    for mut site in sites {
        site.stop().await?;
    }
    Ok(())
}

async fn targets(sites: &mut [Site], settings: &Settings) -> Result<Vec<Target>, String> {
    let mut targets = Vec::new();
    for (site, threads) in sites.iter_mut().zip(THREADS) {
        let label = format!("grpc_threads {threads}");
        targets.push(Target::new(label, site, settings.small, settings).await?);
    }
    Ok(targets)
}

/// Pins all threads of a process to these processors.
fn pin(process: u32, processors: &str) -> Result<(), String> {
    let process = process.to_string();
    let pinned = std::process::Command::new("taskset")
        .args(["-a", "-p", "-c", processors, &process])
        .output()
        .map_err(|error| format!("taskset (Debian's util-linux): {error}"))?;
    match pinned.status.success() {
        true => Ok(()),
        false => Err(String::from_utf8_lossy(&pinned.stderr).into_owned()),
    }
}
