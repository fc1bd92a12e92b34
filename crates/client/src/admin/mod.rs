//! The calls of operators and of server processes: servers, users, backups and the migration.

pub(crate) mod backups;
pub(crate) mod cluster;
pub(crate) mod condition;
pub(crate) mod legacy_server;
pub(crate) mod users;
