//! What a server tells its operator: logs, the audit log, metrics and problems.

pub mod calls;
pub mod escape;
pub mod logging;
pub mod metrics;
pub mod problems;
pub mod record;
