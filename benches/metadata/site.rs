//! A system in a round: its processes, its files, and the measurement of its cells.
//!
//! `main` opens one site for each system and round. Before a cell is measured, there are enough files for it, all
//! written data are on the disk, and all processes are idle. If the leader changes during a cell, the cell is measured
//! again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::closed_loop::Load;
use crate::cpu;
use crate::etcd::EtcdCluster;
use crate::minfs::Minfs;
use crate::operation::{Operation, Role, Supply};
use crate::results::{Cell, Row};
use crate::settings::{Kind, Settings};
use crate::system::{Connection, System};
use crate::workload::Stock;

/// How many times a cell is tried when the leader changes during the measurement.
const TRIES: usize = 3;

/// Files are made for this many times the length of a cell, at the known rate.
const SPARE: f64 = 1.5;

/// The number of clients that make the files.
const FILLERS: usize = 256;

/// The longest time to wait until all processes are idle.
const REST: Duration = Duration::from_secs(10);

/// The known rates, in operations a second. They say how many files an operation will use.
pub type Rates = HashMap<Cell, f64>;

/// Starts a new cluster of this kind.
pub async fn start(kind: Kind) -> Result<Box<dyn System>, String> {
    Ok(match kind {
        Kind::Minfs => Box::new(Minfs::start("linearizable").await),
        Kind::MinfsLease => Box::new(Minfs::start("lease").await),
        Kind::Etcd => Box::new(EtcdCluster::start().await?),
    })
}

/// Waits until all processes are idle and all written data are on the disk.
pub async fn quiet(sites: &[Site]) -> Result<(), String> {
    let processes: Vec<u32> = sites
        .iter()
        .flat_map(|site| site.system.processes().all())
        .collect();
    // Otherwise the kernel could write unflushed data of one system while another system is measured.
    let synced = tokio::task::spawn_blocking(rustix::fs::sync).await;
    synced.map_err(|error| format!("sync: {error}"))?;
    if !cpu::quiet(&processes, REST).await? {
        eprintln!("the servers are still busy after {REST:?}");
    }
    Ok(())
}

/// A running system with its files.
pub struct Site {
    kind: Kind,
    system: Box<dyn System>,
    stock: Arc<Stock>,
}

impl Site {
    /// Starts the system, and makes the files that are read.
    pub async fn open(kind: Kind, settings: &Settings) -> Result<Site, String> {
        let system = start(kind).await?;
        let connections = connections(system.as_ref(), Role::Leader, settings.connections);
        let mut stock = Stock::prepare(&connections, settings.files).await?;
        if kind.does(Operation::StatAt) && settings.operations.contains(&Operation::StatAt) {
            stock = stock.with_past(&connections, settings.files).await?;
        }
        Ok(Site {
            kind,
            system,
            stock: Arc::new(stock),
        })
    }

    /// Which system it is.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Measures one cell.
    pub async fn measure(
        &mut self,
        round: usize,
        operation: Operation,
        clients: usize,
        settings: &Settings,
        rates: &mut Rates,
    ) -> Result<Row, String> {
        let cell = Cell {
            kind: self.kind,
            operation,
            clients,
        };
        for _ in 0..TRIES {
            let leader = self.system.find_leader().await?;
            if let Some(supply) = operation.consumes() {
                let rate = self.expected_rate(cell, settings, rates).await?;
                let cell_time = settings.warm_up + settings.seconds;
                let count = (SPARE * rate * cell_time) as usize + 2 * clients;
                self.supply(supply, count, settings).await?;
                quiet(std::slice::from_ref(self)).await?;
            }
            let count = settings.connections_of(clients);
            let connections = connections(self.system.as_ref(), operation.role(), count);
            let load = self.load(operation, clients, &connections);
            let processes = self.system.processes();
            let window = load
                .measure(settings.warming(), settings.window(), &processes)
                .await?;
            if self.system.find_leader().await? == leader {
                let row = Row::new(round, cell, count, &window);
                rates.insert(cell, row.rate());
                return Ok(row);
            }
            eprintln!("{cell:?}: the leader changed; the cell is measured again");
        }
        Err(format!("{cell:?}: the leader changed in each of {TRIES} tries"))
    }

    fn load<'a>(&'a self, operation: Operation, clients: usize, connections: &'a [Connection]) -> Load<'a> {
        Load {
            operation,
            clients,
            connections,
            stock: &self.stock,
        }
    }

    /// The rate that was measured before, or else an estimate: the rate of creates.
    async fn expected_rate(&self, cell: Cell, settings: &Settings, rates: &mut Rates) -> Result<f64, String> {
        if let Some(rate) = rates.get(&cell) {
            return Ok(*rate);
        }
        let create = Cell {
            operation: Operation::Create,
            ..cell
        };
        if let Some(rate) = rates.get(&create) {
            return Ok(*rate);
        }
        let count = settings.connections_of(cell.clients);
        let connections = connections(self.system.as_ref(), Role::Leader, count);
        let load = self.load(Operation::Create, cell.clients, &connections);
        let warm_up = Duration::from_millis(100);
        let window = Duration::from_millis(500);
        let window = load.measure(warm_up, window, &self.system.processes()).await?;
        let rate = window.latencies.len() as f64 / window.length.as_secs_f64();
        rates.insert(create, rate);
        Ok(rate)
    }

    /// Makes files until there are this many.
    async fn supply(&self, supply: Supply, count: usize, settings: &Settings) -> Result<(), String> {
        let connections = connections(self.system.as_ref(), Role::Leader, settings.connections);
        let missing = |supply, count: usize| count.saturating_sub(self.stock.count(supply));
        match supply {
            Supply::Empty => {
                let load = self.load(Operation::Create, FILLERS, &connections);
                load.repeat(missing(Supply::Empty, count)).await
            }
            Supply::Allocated => {
                let missing_blocks = missing(Supply::Allocated, count);
                let load = self.load(Operation::Create, FILLERS, &connections);
                load.repeat(missing(Supply::Empty, missing_blocks)).await?;
                let load = self.load(Operation::Allocate, FILLERS, &connections);
                load.repeat(missing_blocks).await
            }
        }
    }
}

fn connections(system: &dyn System, role: Role, count: usize) -> Vec<Connection> {
    (0..count).map(|_| system.connect(role)).collect()
}
