//! What operators see, and how servers behave when idle, crowded or full.

pub(crate) mod connections;
pub(crate) mod costly_requests;
pub(crate) mod crowd;
pub(crate) mod disk_full;
pub(crate) mod idle;
pub(crate) mod log_files;
pub(crate) mod monitoring;
pub(crate) mod restart_log;
