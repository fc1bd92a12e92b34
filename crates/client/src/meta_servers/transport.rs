//! Carries a gRPC call to one MetaServer: over a connection, or as a function call if the server runs in this process.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::TryFutureExt;
use futures::future::{Either, MapErr};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Error};

type Answer = BoxFuture<Response<Body>, Infallible>;

/// The gRPC services of a MetaServer in this process. A call runs on the caller's task, and passes the same checks as
/// one from a socket.
#[derive(Clone)]
pub struct LocalMetaServer(Arc<dyn Fn(Request<Body>) -> Answer + Send + Sync>);

impl LocalMetaServer {
    /// Wraps the function that answers the server's calls.
    pub fn new(answer: impl Fn(Request<Body>) -> Answer + Send + Sync + 'static) -> Self {
        Self(Arc::new(answer))
    }
}

impl std::fmt::Debug for LocalMetaServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LocalMetaServer")
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Transport {
    Remote(Channel),
    Local(LocalMetaServer),
}

impl Service<Request<Body>> for Transport {
    type Response = Response<Body>;
    type Error = Error;
    type Future =
        Either<<Channel as Service<Request<Body>>>::Future, MapErr<Answer, fn(Infallible) -> Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        match self {
            Transport::Remote(channel) => channel.poll_ready(context),
            Transport::Local(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self {
            Transport::Remote(channel) => Either::Left(channel.call(request)),
            Transport::Local(local) => Either::Right(local.0(request).map_err(|never| match never {})),
        }
    }
}
