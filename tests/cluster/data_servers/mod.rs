//! DataServers come, go, fail and are drained, and the blocks stay readable.

pub(crate) mod cloned_servers;
pub(crate) mod coded_writes;
pub(crate) mod data_server_directory;
pub(crate) mod data_server_lost;
pub(crate) mod data_server_process;
pub(crate) mod data_servers_come_and_go;
pub(crate) mod drain_and_balance;
pub(crate) mod erasure;
pub(crate) mod fault_tolerance;
