//! Assembles the gRPC server from its services, and sets the limits of its connections.

use std::future::Future;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join};
use minfs_client::LocalMetaServer;
use minfs_daemon::connections::{
    ConnectionLimits, FairBudget, Grpc, Handler, Limited, Port, ResponseLimits, Routes, Threads, reflection,
};
use minfs_daemon::host::usable_memory::budget;
use minfs_daemon::observability::calls::{Calls, Measured};
use minfs_proto::DESCRIPTORS;
use minfs_proto::admin::admin_service_server::AdminServiceServer;
use minfs_proto::admin::reports_server::ReportsServer;
use minfs_proto::dfs::meta_server_service_server::MetaServerServiceServer;
use minfs_proto::v1::file_system_server::FileSystemServer;
use minfs_security::transport::old_clients::OldClients;
use tokio::net::TcpListener;
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use super::access::admission::{ClientAdmission, MAX_REQUEST_BYTES};
use super::access::guard::Guarded;
use super::backend::Backend;
use super::contract::MetaService;
use super::files::{self, FileService};
use super::operators::OperatorService;

/// The tonic server type of the service for old clients.
pub(super) type ContractService = MetaServerServiceServer<MetaService>;

/// The maximum number of health checks and health watches in flight.
const MAX_HEALTH_CALLS: usize = 1024;
const MAX_REFLECTION_CALLS: usize = 64;

/// How many HTTP/2 streams a connection may open beyond the limit on requests in flight. They leave room for diagnostic
/// calls, and for requests that are being refused.
const SPARE_STREAMS: u32 = 1024;

/// The HTTP/2 flow-control window for incoming data, in bytes. A small window is enough, because mainly block reports
/// are larger, and the round trip to a DataServer is short.
const STREAM_WINDOW: u32 = 128 << 10;
const CONNECTION_WINDOW: u32 = 256 << 10;

/// The maximum HTTP/2 frame size. It is set to the smallest allowed value, because there are many connections.
const MAX_FRAME: u32 = 16 << 10;

/// The idle time after which the server pings a client, and the time that the client has to answer. This detects
/// clients that vanished without closing their connection.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(10));

/// How long a client may take to send the HTTP/2 preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection above the connection limit stays open. This is long enough to receive one request and refuse
/// it.
const EXCESS_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a response may wait for its client to read it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits on the bytes of responses that clients have not read yet. For scale, the listing of a directory with a
/// million entries takes about 70 MiB.
const RESPONSES: ResponseLimits = ResponseLimits {
    per_connection: 64 << 20,
    total: 256 << 20,
};

/// Creates the metrics that count calls to the gateway. Health checks and reflection are not counted.
pub fn count_calls() -> Calls {
    let services = [
        ContractService::NAME,
        FileSystemServer::<FileService>::NAME,
        AdminServiceServer::<OperatorService>::NAME,
        ReportsServer::<MetaService>::NAME,
    ];
    let change = format!("/{}/Change", FileSystemServer::<FileService>::NAME);
    Calls::of(&DESCRIPTORS, &services).with_operations(&change, &files::OPERATIONS)
}

/// Serves on `threads` until `stop` completes, and then until every request is answered. Also returns the same services
/// for clients in this process.
///
/// # Errors
/// Fails if the embedded descriptors of the services cannot be decoded, which means that the build is broken.
pub(super) fn serve(
    backend: Arc<Backend>,
    health: HealthReporter,
    calls: Calls,
    listener: TcpListener,
    for_old_clients: Option<(TcpListener, OldClients)>,
    threads: Threads,
    stop: impl Future<Output = ()> + Clone + Send + 'static,
) -> Result<(impl Future<Output = ()>, LocalMetaServer), tonic_reflection::server::Error> {
    let settings = &backend.settings;
    let tls = settings.tls.clone();
    let limits = connection_limits(settings.max_in_flight);
    let timeout = settings.request_timeout;
    let admission = ClientAdmission::new(settings.max_in_flight, timeout);
    let of_health = ClientAdmission::new(MAX_HEALTH_CALLS, timeout);
    let of_reflection = ClientAdmission::new(MAX_REFLECTION_CALLS, timeout).of_whole_responses();
    let contract =
        ContractService::new(MetaService(backend.clone())).max_decoding_message_size(MAX_REQUEST_BYTES);
    let file_system = FileSystemServer::new(FileService(backend.clone()));
    let operators = AdminServiceServer::new(OperatorService(backend.clone()));
    let health = HealthServer::new(HealthService::from_health_reporter(health));
    let contract = Guarded::new(contract, &backend);
    let file_system = Guarded::new(file_system, &backend);
    let operators = Guarded::new(operators, &backend);
    let reports = Guarded::new(ReportsServer::new(MetaService(backend.clone())), &backend);
    let described = Guarded::new(reflection().build_v1()?, &backend);
    let described_for_old = Guarded::new(reflection().build_v1alpha()?, &backend);
    let routes = Routes::default()
        .with(Measured::new(Limited::new(contract, admission.clone()), &calls))
        .with(Measured::new(
            Limited::new(file_system, admission.clone()),
            &calls,
        ))
        .with(Measured::new(Limited::new(reports, admission.clone()), &calls))
        .with(Measured::new(Limited::new(operators, admission), &calls))
        .with(Limited::new(health, of_health))
        .with(Limited::new(described, of_reflection.clone()))
        .with(Limited::new(described_for_old, of_reflection));
    let serve_on = |name, listener, tls, threads| {
        let mut port = Port::new(
            name,
            listener,
            settings.connections.served,
            &settings.connection_metrics,
        );
        (port.excess, port.threads) = (settings.connections.excess, threads);
        port.serve(
            Grpc::new(tls, routes.clone(), limits.clone()),
            Box::pin(stop.clone()),
        )
    };
    let old = for_old_clients.map(|(listener, old_clients)| {
        serve_on(
            "old_clients",
            listener,
            tls.for_old_clients(old_clients),
            Threads::none(),
        )
    });
    let served = serve_on("clients", listener, tls, threads);
    let served = async {
        join(served, OptionFuture::from(old)).await;
    };
    Ok((served, locally(routes)))
}

/// Presents each call as one from the server's own account on loopback, which it would be through a socket.
fn locally(routes: Routes) -> LocalMetaServer {
    LocalMetaServer::new(move |mut request| {
        request.extensions_mut().insert(TcpConnectInfo {
            local_addr: None,
            remote_addr: Some((Ipv4Addr::LOCALHOST, 0).into()),
        });
        routes.call(request)
    })
}

fn connection_limits(max_in_flight: usize) -> ConnectionLimits {
    ConnectionLimits {
        excess_timeout: EXCESS_TIMEOUT,
        // Allow a single connection, such as an S3 gateway's, to use the server's whole capacity and still have streams
        // left for diagnostic calls.
        streams: u32::try_from(FairBudget::with_reserve(max_in_flight))
            .unwrap_or(u32::MAX)
            .saturating_add(SPARE_STREAMS),
        stream_window: STREAM_WINDOW,
        connection_window: CONNECTION_WINDOW,
        max_frame: MAX_FRAME,
        keepalive: KEEPALIVE,
        preface_timeout: PREFACE_TIMEOUT,
        verify_timeout: None,
        response_timeout: RESPONSE_TIMEOUT,
        responses: Some(ResponseLimits {
            total: budget(RESPONSES.total).max(RESPONSES.per_connection),
            ..RESPONSES
        }),
    }
}
