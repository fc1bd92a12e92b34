//! In-memory mock servers that tests can tell to fail, stall or return prepared responses. Each listens on its own
//! port. Begin with [`Cluster::serve`].
//!
//! Several [`Server`]s can share one [`Cluster`], as real MetaServers share their state. The mocks do not implement the
//! rules of the namespace, so a test that injects no fault should run against real servers, such as `minfs server`.
//! This module may change in any release.

mod calls;
mod data_server;
pub mod local;
mod state;
pub mod transfers;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;

use futures::FutureExt;
use futures::future::select;
use minfs_proto::admin::{GetNodeStatusResponse, VerifyStateResponse};
use minfs_proto::transport::metadata;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Notify, oneshot};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status, transport};

pub use self::data_server::{DataFault, DataServer};
pub use self::state::Cluster;

/// A failure that a mock MetaServer simulates for a request.
#[derive(Debug, Clone)]
pub enum Fault {
    /// The mock responds with UNAVAILABLE, optionally with the leader's address in the trailer.
    Unavailable { leader: Option<String> },
    /// The mock responds with RESOURCE_EXHAUSTED, as a server with a full queue does.
    Overloaded,
    /// The request is executed, but the answer is DEADLINE_EXCEEDED.
    ExecutedButUnknown,
    /// The request is not executed, and the answer is DEADLINE_EXCEEDED.
    Lost,
    /// The mock never responds.
    Hang,
    /// The response is the status INTERNAL.
    Broken,
}

/// A request that a server received. For a `Change` request, `rpc` is the name of its first operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedRequest {
    pub rpc: &'static str,
    pub path: String,
    pub id: Option<String>,
}

#[derive(Debug, Default)]
struct Behaviour {
    /// Failures of the next requests, in order.
    next: VecDeque<Fault>,
    /// The fault for every request once `next` is empty.
    always: Option<Fault>,
    /// The name of an RPC, and the fault that every request of that RPC gets.
    of_rpc: Option<(&'static str, Fault)>,
    asked: Vec<ReceivedRequest>,
    status: Option<GetNodeStatusResponse>,
    verification: Option<VerifyStateResponse>,
    /// A path prefix and a count: requests for matching paths are held until that many of them are waiting.
    gate: Option<(String, usize)>,
    waiting: usize,
    breaks_listings: bool,
}

/// A server with its own port and thread. Dropping it acts like `kill -9`: its connections break without
/// notice.
struct ServerThread {
    addr: String,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl ServerThread {
    /// Binds a free port, and runs the server that `serve` builds from the address and the incoming connections.
    fn start<F>(serve: impl FnOnce(&str, TcpListenerStream) -> F) -> Self
    where
        F: Future<Output = Result<(), transport::Error>> + Send + 'static,
    {
        // With its own runtime, the tasks of all its connections end with the server.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let entered = runtime.enter();
        let (socket, addr) = bind();
        let serving = serve(&addr, TcpListenerStream::new(socket.listen(1024).unwrap()));
        drop(entered);
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = std::thread::spawn(move || drop(runtime.block_on(select(Box::pin(serving), stopped))));
        ServerThread {
            addr,
            stop: Some(stop),
            thread: Some(thread),
        }
    }
}

impl Drop for ServerThread {
    fn drop(&mut self) {
        self.stop.take().map(|stop| stop.send(()));
        self.thread.take().map(JoinHandle::join);
    }
}

/// A socket on a free port of the loopback interface, and its address.
fn bind() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let addr = socket.local_addr().unwrap().to_string();
    (socket, addr)
}

/// One running MetaServer.
pub struct Server {
    pub addr: String,
    handler: Handler,
    _running: ServerThread,
}

impl Server {
    fn start(cluster: Cluster) -> Self {
        let handler = Handler {
            cluster,
            ..Handler::default()
        };
        let answering = handler.clone();
        let service =
            tower::service_fn(move |request| answering.clone().answer(request).map(Ok::<_, Infallible>));
        let running = ServerThread::start(|_, incoming| {
            transport::Server::builder().serve_with_incoming(service, incoming)
        });
        Server {
            addr: running.addr.clone(),
            handler,
            _running: running,
        }
    }

    pub fn fail_next(&self, faults: impl IntoIterator<Item = Fault>) {
        self.handler.behaviour().next.extend(faults);
    }

    pub fn fail_always(&self, fault: Fault) {
        self.handler.behaviour().always = Some(fault);
    }

    pub fn fail_rpc(&self, rpc: &'static str, fault: Fault) {
        self.handler.behaviour().of_rpc = Some((rpc, fault));
    }

    /// Makes every listing fail after its first page of names.
    pub fn break_listings(&self) {
        self.handler.behaviour().breaks_listings = true;
    }

    pub fn asked(&self) -> Vec<ReceivedRequest> {
        self.handler.behaviour().asked.clone()
    }

    /// The number of requests of `rpc`.
    pub fn count(&self, rpc: &str) -> usize {
        self.asked().iter().filter(|asked| asked.rpc == rpc).count()
    }

    pub fn set_status(&self, status: GetNodeStatusResponse) {
        self.handler.behaviour().status = Some(status);
    }

    pub fn set_verification(&self, verification: VerifyStateResponse) {
        self.handler.behaviour().verification = Some(verification);
    }

    /// Holds requests for paths that begin with `below` until `together` of them wait.
    pub fn gate(&self, below: &str, together: usize) {
        self.handler.behaviour().gate = Some((below.to_string(), together));
    }
}

/// An address that refuses connections. The socket is bound, so no other process takes the port, but it does
/// not listen.
pub struct DeadAddress {
    pub addr: String,
    _socket: TcpSocket,
}

impl DeadAddress {
    pub fn new() -> Self {
        let (_socket, addr) = bind();
        DeadAddress { addr, _socket }
    }
}

/// An address that does not answer, like a host that is switched off: its queue of connections is full.
pub struct SilentAddress {
    pub addr: String,
    _listener: TcpListener,
    _queued: std::net::TcpStream,
}

impl SilentAddress {
    pub fn new() -> Self {
        let (socket, addr) = bind();
        SilentAddress {
            _listener: socket.listen(0).unwrap(),
            _queued: std::net::TcpStream::connect(&addr).unwrap(),
            addr,
        }
    }
}

#[derive(Clone, Default)]
struct Handler {
    cluster: Cluster,
    behaviour: Arc<Mutex<Behaviour>>,
    opened: Arc<Notify>,
}

impl Handler {
    fn behaviour(&self) -> MutexGuard<'_, Behaviour> {
        self.behaviour.lock().unwrap()
    }

    /// Records the request, waits at the gate, and applies the configured fault. `Ok(Some(status))` tells the caller to
    /// execute the request, but to respond with `status`.
    async fn enter(
        &self,
        rpc: &'static str,
        path: &str,
        headers: &MetadataMap,
    ) -> Result<Option<Status>, Status> {
        let id = headers
            .get(metadata::REQUEST_ID)
            .map(|id| id.to_str().unwrap().to_string());
        let fault = {
            let mut behaviour = self.behaviour();
            let path = path.to_string();
            behaviour.asked.push(ReceivedRequest { rpc, path, id });
            let of_rpc = behaviour.of_rpc.clone().filter(|(failing, _)| *failing == rpc);
            let next = of_rpc.map(|(_, fault)| fault);
            next.or_else(|| behaviour.next.pop_front())
                .or_else(|| behaviour.always.clone())
        };
        self.pass_gate(path).await;
        match fault {
            None => Ok(None),
            Some(Fault::ExecutedButUnknown) => Ok(Some(unknown_outcome())),
            Some(Fault::Unavailable { leader }) => {
                let mut status = Status::unavailable("not the leader");
                if let Some(leader) = leader {
                    status
                        .metadata_mut()
                        .insert("minfs-leader", leader.parse().unwrap());
                }
                Err(status)
            }
            Some(Fault::Overloaded) => Err(Status::resource_exhausted("the queue is full")),
            Some(Fault::Lost) => Err(unknown_outcome()),
            Some(Fault::Broken) => Err(Status::internal("told to fail")),
            Some(Fault::Hang) => std::future::pending().await,
        }
    }

    async fn pass_gate(&self, path: &str) {
        let opened = self.opened.notified();
        {
            let mut behaviour = self.behaviour();
            match behaviour.gate.clone() {
                Some((below, together)) if path.starts_with(&below) => {
                    behaviour.waiting += 1;
                    if behaviour.waiting >= together {
                        behaviour.gate = None;
                        self.opened.notify_waiters();
                        return;
                    }
                }
                _ => return,
            }
        }
        opened.await;
    }
}

type Answer<T> = Result<Response<T>, Status>;

fn unknown_outcome() -> Status {
    Status::deadline_exceeded("the outcome of the proposal is unknown")
}
