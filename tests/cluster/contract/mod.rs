//! The Java SDK and the Go DataServer work unmodified.

pub(crate) mod discovery;
pub(crate) mod old_clients_and_the_past;
pub(crate) mod old_clients_failover;
pub(crate) mod old_data_server;
pub(crate) mod written_blocks;
