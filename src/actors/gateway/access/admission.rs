//! The admission policy for clients. It limits the number of calls in flight, and the size and duration of each
//! request.
//!
//! [`Limited`](minfs_daemon::connections::Limited) applies this policy in front of every service. Each call belongs to
//! a class with its own limits, so that one class cannot block another. A call that exceeds the limit of its class is
//! refused at once, before its message is read. An admitted call counts against the limit until its response is sent. A
//! single tenant (a user, or else an address) cannot use up a class and lock the other tenants out.

use std::sync::Arc;
use std::time::Duration;

use minfs_daemon::connections::{
    AdmissionPolicy, ByteBudget, CallLimits, Connection, FairBudget, Keyed, MessageLimits, Share, Tenant,
    UntilSent,
};
use minfs_proto::grpc_timeout;
use minfs_proto::transport::metadata;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::guard::tenant_of;
use crate::gateway::call::Deadline;
use crate::gateway::status::{Failure, status_of};

/// The paths of the diagnostic RPCs. They are cheap, and even a busy server must answer them.
const DIAGNOSTICS: [&str; 2] = [
    "/dfs_project.MetaServerService/GetLeader",
    "/minfs.admin.AdminService/GetNodeStatus",
];

/// The maximum number of diagnostic calls in flight. The limit only protects the server's memory.
const MAX_DIAGNOSTICS: usize = 8192;

/// Heartbeats have their own class of limits. Otherwise busy clients could crowd them out, and DataServers would appear
/// to be dead.
const HEARTBEAT: &str = "/dfs_project.MetaServerService/Heartbeat";
const REPORT_BLOCKS: &str = "/minfs.admin.Reports/ReportBlocks";

/// A watch stays open as long as its client runs, so watches have their own class of limits.
const WATCH: &str = "/minfs.v1.FileSystem/Watch";

/// The maximum number of open watches.
const MAX_WATCHES: usize = 4096;

/// The two calls of mount sessions each have their own class of limits. A renewal is a long poll for the next lease
/// recall, so every mount always has one in flight. A mount's changes need a separate class so that requests which wait
/// for its lease cannot keep it from giving the lease back.
const RENEW_SESSION: &str = "/minfs.v1.FileSystem/RenewSession";
const CHANGE_IN_SESSION: &str = "/minfs.v1.FileSystem/ChangeInSession";

/// The maximum number of session renewals in flight.
const MAX_RENEWALS: usize = 16_384;

/// The path of the health check, which load balancers call to decide whether to send requests to this node.
const HEALTH: &str = "/grpc.health.v1.Health/Check";

/// The largest request, in bytes: a heartbeat with some millions of blocks. (tonic's default of 4 MiB is too small for a
/// DataServer with 500,000 blocks.)
pub(crate) const MAX_REQUEST_BYTES: usize = 64 << 20;

/// The maximum size of a request other than a heartbeat, in bytes. Most requests contain a path of up to 4 KiB and
/// little else. The limit is much higher, so that a path that is too long gets a specific error message.
const MAX_CLIENT_REQUEST_BYTES: usize = 1 << 20;

/// The maximum size, in bytes, of a diagnostic request or a session renewal. These requests are empty or tiny.
const MAX_DIAGNOSTIC_BYTES: usize = 4 << 10;

/// The memory budget for all heartbeats in flight, in encoded bytes. Decoded block ids take up to eight times as much.
const HEARTBEAT_MEMORY: usize = 2 * MAX_REQUEST_BYTES;
/// The memory budget for all other requests in flight, in bytes.
const CLIENT_MEMORY: usize = 64 << 20;

/// The part of [`CLIENT_MEMORY`] that the requests of one tenant may take.
const TENANT_MEMORY: usize = 16 << 20;

/// Extra memory for use when [`CLIENT_MEMORY`] is exhausted. Each tenant may use enough of it for one request of the
/// maximum size, so it serves 64 tenants at once.
const RESERVED_MEMORY: usize = 64 * MAX_CLIENT_REQUEST_BYTES;

/// The admission policy of one or more services, which share its limits.
#[derive(Clone, Debug)]
pub(crate) struct ClientAdmission {
    requests: FairBudget,
    diagnostics: FairBudget,
    heartbeats: FairBudget,
    watches: FairBudget,
    renewals: FairBudget,
    steps: FairBudget,
    heartbeat_memory: ByteBudget,
    client_memory: ByteBudget,
    tenant_memory: Arc<Keyed<Tenant, ByteBudget>>,
    reserve: ByteBudget,
    tenant_reserve: Arc<Keyed<Tenant, ByteBudget>>,
    request_timeout: Duration,
    whole_response: bool,
}

impl ClientAdmission {
    /// Creates a policy that admits `max_in_flight` ordinary requests at once, and as many heartbeats. Each call may
    /// take at most `request_timeout`.
    pub fn new(max_in_flight: usize, request_timeout: Duration) -> Self {
        ClientAdmission {
            requests: FairBudget::new(max_in_flight),
            diagnostics: FairBudget::new(MAX_DIAGNOSTICS),
            heartbeats: FairBudget::new(max_in_flight),
            watches: FairBudget::new(MAX_WATCHES),
            renewals: FairBudget::new(MAX_RENEWALS),
            steps: FairBudget::new(max_in_flight),
            heartbeat_memory: ByteBudget::new(HEARTBEAT_MEMORY),
            client_memory: ByteBudget::new(CLIENT_MEMORY),
            tenant_memory: Arc::default(),
            reserve: ByteBudget::new(RESERVED_MEMORY),
            tenant_reserve: Arc::default(),
            request_timeout,
            whole_response: false,
        }
    }

    /// Applies the timeout to the whole response, instead of only to its start. Use this for streams that clients need
    /// only briefly.
    pub fn of_whole_responses(self) -> Self {
        ClientAdmission {
            whole_response: true,
            ..self
        }
    }

    /// Takes a permit from the call's class, and returns it with the size and memory limits for the call's message.
    fn limits_of(&self, path: &str, tenant: Tenant) -> Result<(Share, MessageLimits), Failure> {
        let (class, max_bytes, memory) = match path {
            path if DIAGNOSTICS.contains(&path) => {
                (&self.diagnostics, MAX_DIAGNOSTIC_BYTES, &self.client_memory)
            }
            HEARTBEAT => (&self.heartbeats, MAX_REQUEST_BYTES, &self.heartbeat_memory),
            REPORT_BLOCKS => (
                &self.heartbeats,
                minfs_proto::data::reports::MAX_BYTES,
                &self.heartbeat_memory,
            ),
            WATCH => (&self.watches, MAX_CLIENT_REQUEST_BYTES, &self.client_memory),
            RENEW_SESSION => (&self.renewals, MAX_DIAGNOSTIC_BYTES, &self.client_memory),
            CHANGE_IN_SESSION => (&self.steps, MAX_CLIENT_REQUEST_BYTES, &self.client_memory),
            _ => (&self.requests, MAX_CLIENT_REQUEST_BYTES, &self.client_memory),
        };
        let permit = class.try_take(tenant, 1).ok_or(Failure::TooManyRequests)?;
        let own = || self.tenant_memory.get(tenant, || ByteBudget::new(TENANT_MEMORY));
        let limits = MessageLimits {
            max_bytes,
            memory: memory.clone(),
            // Heartbeats have no memory limit per tenant, because many DataServers may share one address.
            own_memory: (path != HEARTBEAT).then(own),
            reserve: (max_bytes == MAX_CLIENT_REQUEST_BYTES).then(|| {
                let own = self
                    .tenant_reserve
                    .get(tenant, || ByteBudget::new(MAX_CLIENT_REQUEST_BYTES));
                (own, self.reserve.clone())
            }),
        };
        Ok((permit, limits))
    }
}

/// Returns whether a request is served even on a connection that exceeds the limit on connections.
fn is_urgent(request: &Request<Body>) -> bool {
    let path = request.uri().path();
    DIAGNOSTICS.contains(&path)
        || [HEARTBEAT, HEALTH].contains(&path)
        || request.headers().contains_key(metadata::FORWARDED)
}

impl AdmissionPolicy for ClientAdmission {
    fn admit(&self, request: &mut Request<Body>) -> Result<CallLimits, Status> {
        let connection = request.extensions().get::<Arc<Connection>>();
        if connection.is_some_and(|connection| connection.is_excess()) && !is_urgent(request) {
            return Err(status_of(Failure::TooManyConnections, None));
        }
        let tenant = tenant_of(request);
        let (permit, message) = self
            .limits_of(request.uri().path(), tenant)
            .map_err(|failure| status_of(failure, None))?;
        let asked = grpc_timeout(request.headers()).unwrap_or(Duration::MAX);
        let deadline = Deadline::within(asked.min(self.request_timeout));
        request.extensions_mut().insert(deadline);
        request.extensions_mut().insert(tenant);
        Ok(CallLimits {
            permit: UntilSent::new(permit, tenant),
            message: Some(message),
            deadline: Some(deadline.for_admission()),
            whole_response: self.whole_response,
        })
    }

    fn deadline_exceeded(&self) -> Status {
        status_of(Failure::TooSlow, None)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Instant;

    use minfs_daemon::connections::Limited;
    use tokio::time::timeout_at;
    use tonic::codegen::Service;
    use tonic::codegen::http::Response;

    use super::*;

    #[test]
    fn each_class_of_calls_has_its_own_limit() {
        let admission = ClientAdmission::new(1, Duration::from_secs(5));
        let create = "/dfs_project.MetaServerService/CreateNode";
        let first = admission.limits_of(create, Tenant::default());
        assert!(first.is_ok());
        std::assert_matches!(
            admission.limits_of(create, Tenant::default()),
            Err(Failure::TooManyRequests)
        );
        for of_another_class in [
            HEARTBEAT,
            RENEW_SESSION,
            CHANGE_IN_SESSION,
            DIAGNOSTICS[0],
            DIAGNOSTICS[1],
        ] {
            assert!(
                admission.limits_of(of_another_class, Tenant::default()).is_ok(),
                "{of_another_class}"
            );
        }
        drop(first);
        assert!(admission.limits_of(create, Tenant::default()).is_ok());
    }

    #[actix::test]
    async fn admission_answers_when_the_service_does_not() {
        let tenth = Duration::from_millis(100);
        let hour = Duration::from_hours(1);
        for (timeout, asked) in [(tenth, None), (tenth, Some("1H")), (hour, Some("100m"))] {
            let deadline = std::cell::Cell::new(None::<Deadline>);
            let silent = tower::service_fn(|request: Request<Body>| {
                deadline.set(request.extensions().get().copied());
                std::future::pending::<Result<Response<Body>, Infallible>>()
            });
            let admission = ClientAdmission::new(1, timeout);
            let mut limited = Limited::new(silent, admission.clone());
            let mut request = Request::new(Body::empty());
            if let Some(asked) = asked {
                request
                    .headers_mut()
                    .insert("grpc-timeout", asked.parse().unwrap());
            }
            let latest = Instant::now() + Duration::from_secs(1);
            let answer = limited.call(request);
            assert_eq!(admission.requests.taken(), 1);
            let answer = timeout_at((Instant::now() + Duration::from_secs(20)).into(), answer).await;
            let answer = answer.unwrap().unwrap();
            let status = Status::from_header_map(answer.headers()).unwrap();
            assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
            assert!(
                deadline.get().unwrap().for_admission() < latest,
                "the shorter timeout counts"
            );
            assert_eq!(admission.requests.taken(), 1, "the response is not sent yet");
            drop(answer);
            assert_eq!(admission.requests.taken(), 0);
        }
    }
}
