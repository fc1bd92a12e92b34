//! Measures how other work in the cluster affects one client: the latency of its requests during a large operation,
//! compared with the normal latency. Also measures how long no client can write after the leader dies.
//!
//!     cargo bench --bench interference                        (or: -- --help)
//!     cargo bench --bench interference -- --cases failover
//!
//! `main` runs the cases and prints a table for each. `docs/performance/methods.md` says what is
//! measured. This process makes the load: one thread sends the timed requests, another one makes the disturbance. The
//! servers are its children and end with it.
#![allow(clippy::unwrap_used)]

mod cases;
mod disturbances;
mod failover;
mod probe;
mod report;
mod settings;
mod trees;

// These modules come from other benchmarks. Only parts of them are used here.
#[allow(dead_code)]
#[path = "../metadata/closed_loop.rs"]
mod closed_loop;
#[allow(dead_code)]
#[path = "../metadata/cpu.rs"]
mod cpu;
#[allow(dead_code)]
#[path = "../metadata/etcd_records.rs"]
mod etcd_records;
#[allow(dead_code)]
#[path = "../metadata/etcd_wire.rs"]
mod etcd_wire;
mod fleet;
#[allow(dead_code)]
#[path = "../metadata/machine.rs"]
mod machine;
#[allow(dead_code)]
#[path = "../metadata/minfs.rs"]
mod minfs;
#[allow(dead_code)]
#[path = "../metadata/operation.rs"]
mod operation;
#[path = "../common/run.rs"]
mod run;
#[path = "../../tests/support/mod.rs"]
mod support;
#[allow(dead_code)]
#[path = "../metadata/system.rs"]
mod system;
mod wire;
#[allow(dead_code)]
#[path = "../metadata/workload.rs"]
mod workload;

use std::process::ExitCode;

use settings::{Case, Settings};

fn main() -> ExitCode {
    run::run(measure())
}

async fn measure() -> Result<(), String> {
    let settings = &Settings::from_arguments()?;
    machine::check_disk()?;
    for (what, is) in machine::facts() {
        println!("- {what}: {is}");
    }
    for case in &settings.cases {
        println!("\n## {}\n", case.label());
        match case {
            Case::Failover => failover::measure(settings).await?,
            disturbed => {
                let measured = cases::measure(*disturbed, settings).await?;
                println!("{}", report::tables(&measured));
            }
        }
    }
    Ok(())
}
