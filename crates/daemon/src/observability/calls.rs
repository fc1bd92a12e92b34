//! Counts and times the calls of a gRPC server by method and status.
//!
//! [`Measured`] wraps each service of the server. A call is recorded when its response begins, or when the client
//! cancels it. So the final status of a streaming response is not recorded. A method that carries out several kinds of
//! operations can count each kind separately: see [`Operation`].

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::{Registry, Unit};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::server::NamedService;

use crate::observability::metrics::{Durations, Labeled, Labels};

/// The names of gRPC's statuses, by their codes.
const STATUSES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];
const OK: usize = 0;
const CANCELLED: usize = 1;
const UNKNOWN: usize = 2;

/// The call counts and durations of one server. All clones share the same counters.
#[derive(Clone, Debug)]
pub struct Calls {
    /// The counters of each method, keyed by its path `/SERVICE/METHOD`.
    methods: Arc<HashMap<String, Arc<Method>>>,
}

/// A slot for the kind of operation that a call performs. If a method has several kinds, each request carries this slot
/// in its extensions, and the handler fills it in after decoding the message.
#[derive(Clone, Debug, Default)]
pub struct Operation(Arc<OnceLock<&'static str>>);

impl Operation {
    /// Counts the call as `METHOD.KIND`. `kind` must be one of the kinds passed to [`Calls::with_operations`].
    pub fn set(&self, kind: &'static str) {
        // If a kind is already set, keep it.
        let _ = self.0.set(kind);
    }
}

/// One method of a service.
#[derive(Debug)]
struct Method {
    service: String,
    name: String,
    answers: [AtomicU64; STATUSES.len()],
    durations: Durations,
    /// Separate counters for each kind of operation of this method.
    operations: Vec<(&'static str, Arc<Method>)>,
}

impl Calls {
    /// Creates counters for all methods of `services`. `descriptors` are the encoded `FileDescriptorSet`s that describe
    /// those services.
    ///
    /// # Panics
    /// A descriptor cannot be decoded. That is an error of the build.
    pub fn of(descriptors: &[&[u8]], services: &[&str]) -> Self {
        let mut methods = HashMap::new();
        for descriptor in descriptors {
            let files = FileDescriptorSet::decode(*descriptor).expect("the build makes valid descriptors");
            for file in files.file {
                for described in &file.service {
                    let service = format!("{}.{}", file.package(), described.name());
                    if !services.contains(&service.as_str()) {
                        continue;
                    }
                    for method in &described.method {
                        let path = format!("/{service}/{}", method.name());
                        let method = Method::new(&service, method.name().to_owned());
                        methods.insert(path, Arc::new(method));
                    }
                }
            }
        }
        Calls {
            methods: Arc::new(methods),
        }
    }

    /// Counts the calls of the method at `path` by the kind of their operation.
    #[must_use]
    pub fn with_operations(self, path: &str, kinds: &[&'static str]) -> Self {
        let mut methods = HashMap::clone(&self.methods);
        if let Some(method) = methods.get_mut(path) {
            let Method { service, name, .. } = &**method;
            let operations = kinds.iter().map(|kind| {
                let operation = Method::new(service, format!("{name}.{kind}"));
                (*kind, Arc::new(operation))
            });
            *method = Arc::new(Method {
                operations: operations.collect(),
                ..Method::new(service, name.clone())
            });
        }
        Calls {
            methods: Arc::new(methods),
        }
    }

    /// Adds `minfs_requests_total` and `minfs_request_duration_seconds`.
    pub fn register(&self, registry: &mut Registry) {
        let all = self.methods.values();
        let operations = all.clone().flat_map(|method| &method.operations);
        let mut methods: Vec<_> = all.chain(operations.map(|(_, operation)| operation)).collect();
        methods.sort_unstable_by_key(|method| (&method.service, &method.name));
        let answers = methods.iter().flat_map(|method| {
            let counts = method.answers.iter().map(|count| count.load(Ordering::Relaxed));
            let counts = STATUSES.into_iter().zip(counts);
            // A status that never occurred is left out, except OK.
            let counts = counts.filter(|(status, count)| *count > 0 || *status == STATUSES[OK]);
            counts.map(|(status, count)| {
                let mut labels = method.labels();
                labels.push(("status", status.to_owned()));
                (labels, ConstCounter::new(count))
            })
        });
        let answers: Labeled<_> = answers.collect();
        registry.register("requests", "Answered requests", answers);
        let durations = methods
            .iter()
            .map(|method| (method.labels(), method.durations.clone()));
        registry.register_with_unit(
            "request_duration",
            "Time from the headers of a request until its response begins",
            Unit::Seconds,
            durations.collect::<Labeled<_>>(),
        );
    }

    /// Counts a successful call that did not use gRPC. `path` names the equivalent gRPC method, and `began` is the time
    /// at which the call arrived.
    pub fn succeeded(&self, path: &str, began: Instant) {
        self.ended(path, tonic::Code::Ok, began);
    }

    /// Counts a call that did not use gRPC and ended with `code`. `path` names the equivalent gRPC method.
    pub fn ended(&self, path: &str, code: tonic::Code, began: Instant) {
        let call = self.begin(path);
        debug_assert!(call.is_some(), "{path} is not counted");
        if let Some(mut call) = call {
            (call.began, call.status) = (began, code as usize);
        }
    }

    fn begin(&self, path: &str) -> Option<Call> {
        let method = self.methods.get(path)?.clone();
        Some(Call {
            operation: (!method.operations.is_empty()).then(Operation::default),
            method,
            began: Instant::now(),
            status: CANCELLED,
        })
    }
}

impl Method {
    fn new(service: &str, name: String) -> Method {
        Method {
            service: service.to_owned(),
            name,
            answers: Default::default(),
            durations: Durations::default(),
            operations: Vec::new(),
        }
    }

    fn labels(&self) -> Labels {
        vec![("service", self.service.clone()), ("method", self.name.clone())]
    }
}

/// A call in progress. It is added to the metrics when it is dropped.
#[derive(Debug)]
struct Call {
    method: Arc<Method>,
    operation: Option<Operation>,
    began: Instant,
    status: usize,
}

impl Drop for Call {
    fn drop(&mut self) {
        let kind = self.operation.as_ref().and_then(|operation| operation.0.get());
        let known = |kind| self.method.operations.iter().find(|(known, _)| known == kind);
        let method = kind
            .and_then(known)
            .map_or(&self.method, |(_, operation)| operation);
        method.answers[self.status].fetch_add(1, Ordering::Relaxed);
        method.durations.observe(self.began.elapsed());
    }
}

/// Returns the gRPC status in a response's headers. Headers without a status are followed by a message, so they count
/// as OK.
fn status_of(headers: &HeaderMap) -> usize {
    let Some(status) = headers.get("grpc-status") else {
        return OK;
    };
    let code = status.to_str().ok().and_then(|code| code.parse().ok());
    code.filter(|code| *code < STATUSES.len()).unwrap_or(UNKNOWN)
}

/// A gRPC service whose calls are counted.
#[derive(Clone, Debug)]
pub struct Measured<S> {
    service: S,
    calls: Calls,
}

impl<S> Measured<S> {
    /// Counts the calls of `service` in `calls`.
    pub fn new(service: S, calls: &Calls) -> Self {
        Measured {
            service,
            calls: calls.clone(),
        }
    }
}

impl<S: NamedService> NamedService for Measured<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B, R> Service<Request<B>> for Measured<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Unpin,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = Answer<S::Future>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let call = self.calls.begin(request.uri().path());
        if let Some(operation) = call.as_ref().and_then(|call| call.operation.clone()) {
            request.extensions_mut().insert(operation);
        }
        Answer {
            call,
            answer: self.service.call(request),
        }
    }
}

/// The future of a call's response. It adds the call to the metrics when the response is ready.
#[derive(Debug)]
pub struct Answer<F> {
    call: Option<Call>,
    answer: F,
}

impl<F, R, E> Future for Answer<F>
where
    F: Future<Output = Result<Response<R>, E>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = ready!(Pin::new(&mut self.answer).poll(cx));
        if let Some(mut call) = self.call.take() {
            call.status = answer
                .as_ref()
                .map_or(UNKNOWN, |answer| status_of(answer.headers()));
        }
        Poll::Ready(answer)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::{Ready, pending, ready};

    use prometheus_client::encoding::text::encode;
    use prost_types::{FileDescriptorProto, MethodDescriptorProto, ServiceDescriptorProto};
    use tonic::Status;

    use super::*;

    /// Answers with the status that the request names.
    fn echo(request: Request<Status>) -> Ready<Result<Response<()>, Infallible>> {
        if let Some(operation) = request.extensions().get::<Operation>() {
            operation.set("make");
        }
        let status = request.into_body();
        ready(Ok(match status.code() {
            tonic::Code::Ok => Response::new(()),
            _ => status.into_http(),
        }))
    }

    fn described() -> Vec<u8> {
        let method = |name: &str| MethodDescriptorProto {
            name: Some(name.into()),
            ..Default::default()
        };
        let service = ServiceDescriptorProto {
            name: Some("S".into()),
            method: vec![method("A"), method("B")],
            ..Default::default()
        };
        let file = FileDescriptorProto {
            package: Some("p".into()),
            service: vec![service],
            ..Default::default()
        };
        FileDescriptorSet { file: vec![file] }.encode_to_vec()
    }

    #[tokio::test]
    async fn calls_are_counted_by_method_and_status() {
        let calls = Calls::of(&[&described()], &["p.S"]).with_operations("/p.S/B", &["make"]);
        let request = |path: &str, status| Request::builder().uri(path).body(status).unwrap();
        let mut echo = Measured::new(tower::service_fn(echo), &calls);
        for status in [Status::ok(""), Status::not_found("x"), Status::not_found("y")] {
            echo.call(request("/p.S/A", status)).await.unwrap();
        }
        for path in ["/p.S/Unknown", "/p.S/B"] {
            echo.call(request(path, Status::not_found("z"))).await.unwrap();
        }
        drop(Answer {
            call: calls.begin("/p.S/B"),
            answer: pending::<()>(),
        });
        let mut registry = Registry::default();
        calls.register(&mut registry);
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let counts: Vec<_> = text
            .lines()
            .filter(|line| line.starts_with("requests_total"))
            .collect();
        assert_eq!(
            counts,
            [
                r#"requests_total{service="p.S",method="A",status="OK"} 1"#,
                r#"requests_total{service="p.S",method="A",status="NOT_FOUND"} 2"#,
                r#"requests_total{service="p.S",method="B",status="OK"} 0"#,
                r#"requests_total{service="p.S",method="B",status="CANCELLED"} 1"#,
                r#"requests_total{service="p.S",method="B.make",status="OK"} 0"#,
                r#"requests_total{service="p.S",method="B.make",status="NOT_FOUND"} 1"#,
            ]
        );
    }
}
