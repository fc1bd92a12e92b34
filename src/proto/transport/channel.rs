//! Builds gRPC endpoints from addresses. `minfs_security` opens the connections.

use tonic::transport::Endpoint;

use super::address::{HostPort, InvalidAddress};

/// The largest HTTP/2 frame that clients and DataServers accept, in bytes. A whole chunk of a block fits into one
/// frame. With the usual 16 KiB frames, each chunk would need several system calls.
pub const MAX_FRAME: u32 = 128 << 10;

/// An endpoint for the server at `addr` (`host:port`). The caller sets timeouts and connects.
///
/// # Errors
/// Fails if `addr` is not a valid `host:port`.
pub fn endpoint(addr: &str) -> Result<Endpoint, InvalidAddress> {
    HostPort::parse(addr)?;
    let endpoint = Endpoint::from_shared(format!("http://{addr}"));
    let endpoint = endpoint.map_err(|_| InvalidAddress(addr.to_owned()))?;
    Ok(endpoint.max_frame_size(MAX_FRAME))
}
