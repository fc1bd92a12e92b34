//! Accepts and serves the network connections of all MinFS servers. This layer protects a server from slow, silent,
//! broken or hostile clients, and from too many clients.
//!
//! Begin reading at [`Port`], which runs the accept loop. A port limits the number of connections (`capacity`), chooses
//! which connection to evict when it is full (`table`), keeps metrics ([`ConnectionMetrics`]), and shuts down
//! gracefully. A [`Protocol`] serves each [`Connection`]:
//!
//! - [`Grpc`] serves HTTP/2 on the ports of MetaServers and DataServers. [`Limited`] limits the memory and time of each
//!   call.
//! - [`http1`] serves HTTP/1.1 for the S3 gateway and for monitoring.
//!
//! Invariants: a connection never uses more resources than its limits allow. A connection that exceeds them is closed,
//! and such closes are not logged one by one. Other clients cannot be locked out, either by connections that send no
//! request or by many connections from one address.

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

pub use capacity::{Capacity, Reserve, allow_open_files, capacity_for};
pub use connection::{Connection, Stop};
pub use grpc::admission::{AdmissionPolicy, CallLimits, Limited};
pub use grpc::budget::ByteBudget;
pub use grpc::encoded::{Encoded, UNCOUNTED};
pub use grpc::fairness::{Exhausted, FairBudget, Keyed, Share, Tenant};
pub use grpc::requests::MessageLimits;
pub use grpc::responses::{ResponseLimits, UntilSent};
pub use grpc::routes::{Answer, Handler, Routes, reflection};
pub use grpc::{ConnectionLimits, Grpc};
pub use metrics::ConnectionMetrics;
pub use port::{Port, Protocol};
pub use table::WhenFull;
pub use threads::Threads;
