//! Routes each gRPC call to its service. The services are stored as trait objects, so that hyper's generic server is
//! compiled only once.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use minfs_proto::DESCRIPTORS;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use tonic_reflection::server::Builder as Reflection;

/// A future that yields the response to a call.
pub type Answer = BoxFuture<Response<Body>, Infallible>;

/// Answers calls.
pub trait Handler: Send + Sync + 'static {
    /// Begins a call. Its body is not read yet.
    fn call(&self, request: Request<Body>) -> Answer;
}

/// Adapts a tonic service to `Handler`. tonic's services are always ready, so `poll_ready` need not be called.
struct Tonic<S>(S);

impl<S> Handler for Tonic<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>,
    S: Clone + Send + Sync + 'static,
{
    fn call(&self, request: Request<Body>) -> Answer {
        Box::pin(self.0.clone().call(request))
    }
}

/// The services of a port. A call to an unknown service gets `UNIMPLEMENTED`. Clones share the services.
#[derive(Clone, Default)]
pub struct Routes(Vec<(&'static str, Arc<dyn Handler>)>);

impl Routes {
    /// Adds a service.
    #[must_use]
    pub fn with<S>(mut self, service: S) -> Routes
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        self.0.push((S::NAME, Arc::new(Tonic(service))));
        self
    }
}

impl Handler for Routes {
    fn call(&self, request: Request<Body>) -> Answer {
        let path = request.uri().path().strip_prefix('/');
        let name = path.and_then(|path| Some(path.split_once('/')?.0));
        match self.0.iter().find(|(known, _)| Some(*known) == name) {
            Some((_, service)) => service.call(request),
            None => Box::pin(ready(Ok(Status::unimplemented("").into_http()))),
        }
    }
}

/// Returns a builder for the gRPC reflection service, which describes the MinFS services and the standard health
/// service.
pub fn reflection() -> Reflection<'static> {
    let ours =
        Reflection::configure().register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    DESCRIPTORS
        .into_iter()
        .fold(ours, Reflection::register_encoded_file_descriptor_set)
}
