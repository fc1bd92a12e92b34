//! The connection layer of all servers. A client may be slow, silent, broken or hostile, and there may be too many.
//!
//! A [`Port`] has the one accept loop. It limits the number of connections (`capacity`), chooses which one gives way to a new
//! one (`table`), counts them ([`ConnectionMetrics`]), and stops gracefully. A [`Protocol`] serves each [`Connection`]:
//!
//! - [`Grpc`]: HTTP/2, for the ports of MetaServers and DataServers. [`Limited`] limits what each call takes.
//! - [`http1`]: HTTP/1.1, for the S3 gateway and for monitoring.
//!
//! Invariants: a connection never makes this process hold more than its limits allow. A connection that breaks them is
//! closed, without a log line for each. Neither connections without a request nor those of one address lock others out.

mod capacity;
mod connection;
mod grpc;
pub mod http1;
mod metrics;
mod port;
mod socket;
mod table;
#[cfg(test)]
mod tests;
mod threads;

pub use capacity::{Capacity, allow_open_files, capacity_for};
pub use connection::{Connection, Stop};
pub use grpc::admission::{AdmissionPolicy, CallLimits, Limited, MessageLimits};
pub use grpc::budget::ByteBudget;
pub use grpc::encoded::{Encoded, UNCOUNTED};
pub use grpc::fairness::{Exhausted, FairBudget, Keyed, Share, Tenant};
pub use grpc::responses::{ResponseLimits, UntilSent};
pub use grpc::routes::{Answer, Handler, Routes, reflection};
pub use grpc::{ConnectionLimits, Grpc};
pub use metrics::ConnectionMetrics;
pub use port::{Port, Protocol};
pub use table::WhenFull;
pub use threads::Threads;
