//! The messages of the gateway actor. The actor also handles the Raft node's `LeadershipChanged`.

use actix::Message;
use minfs_client::LocalMetaServer;

/// Asks for the gRPC services, for a client in this process. The reply is `None` if the gateway does not serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Option<LocalMetaServer>")]
pub struct GetLocalServer;

/// Stops the gateway gracefully. Its health status becomes NOT_SERVING, it accepts no new connections or requests, and
/// it finishes the requests in flight.
///
/// The reply is sent when all requests are answered, or at the latest after the request timeout. The actor then stops.
/// A second `Stop` is answered at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct Stop;
