//! Tests which calls the port for peers admits. The service behind the admission layer only counts the calls.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use minfs_daemon::connections::Limited;
use tempfile::TempDir;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tower::util::BoxService;

use crate::admission::PeerAdmission;
use crate::call_metadata::stamp;
use crate::identity::{ClusterId, Identity};

/// Reads the whole body of each call, and never responds.
async fn read_for_ever(mut body: Body) -> Result<Response<Body>, Infallible> {
    loop {
        match body.frame().await {
            Some(Ok(_)) => {}
            Some(Err(status)) => return Ok(status.into_http()),
            None => pending().await,
        }
    }
}

struct Scene {
    _dir: TempDir,
    identity: Identity,
    seen: Arc<AtomicUsize>,
    service: Limited<BoxService<Request<Body>, Response<Body>, Infallible>, PeerAdmission>,
}

fn scene(calls: usize) -> Scene {
    let dir = TempDir::new().unwrap();
    let identity = Identity::open(dir.path(), "meta-1").unwrap();
    identity.claim(ClusterId::random()).unwrap();
    let seen = Arc::<AtomicUsize>::default();
    let counter = seen.clone();
    let reading = tower::service_fn(move |request: Request<Body>| {
        counter.fetch_add(1, Ordering::Relaxed);
        read_for_ever(request.into_body())
    });
    Scene {
        _dir: dir,
        seen,
        service: Limited::new(
            BoxService::new(reading),
            PeerAdmission::new(
                identity.clone(),
                minfs_security::Mode::Off,
                Default::default(),
                calls,
            ),
        ),
        identity,
    }
}

impl Scene {
    /// A call whose prefix announces a message of `bytes`.
    fn call(&mut self, method: &str, stamped: bool, bytes: u32) -> BoxFuture<Response<Body>, Infallible> {
        let mut metadata = MetadataMap::new();
        if stamped {
            stamp(&self.identity, self.identity.incarnation(), &mut metadata).unwrap();
        }
        let prefix = [&[0][..], &bytes.to_be_bytes()].concat();
        let frames =
            stream::iter([Ok::<_, Status>(Frame::data(Bytes::from(prefix)))]).chain(stream::pending());
        let mut request = Request::new(Body::new(StreamBody::new(frames)));
        *request.uri_mut() = format!("/minfs.raft.{method}").parse().unwrap();
        *request.headers_mut() = metadata.into_headers();
        self.service.call(request)
    }

    /// Makes a call like `call`, and returns its status if it is answered immediately.
    fn status(&mut self, method: &str, stamped: bool, bytes: u32) -> Option<Code> {
        let response = self.call(method, stamped, bytes).now_or_never()?.unwrap();
        Some(Status::from_header_map(response.headers()).unwrap().code())
    }

    fn seen(&self) -> usize {
        self.seen.load(Ordering::Relaxed)
    }
}

#[actix_rt::test]
async fn a_call_without_metadata_is_refused_before_its_message_is_read() {
    let mut scene = scene(10);
    for method in [
        "RaftService/Vote",
        "RaftService/AppendStream",
        "RaftService/InstallSnapshot",
    ] {
        assert_eq!(
            scene.status(method, false, 1),
            Some(Code::InvalidArgument),
            "{method}"
        );
    }
    for method in [
        "PeerService/Propose",
        "PeerService/ReadIndex",
        "PeerService/Nonsense",
    ] {
        assert_eq!(
            scene.status(method, false, 1),
            Some(Code::InvalidArgument),
            "{method}"
        );
    }
    assert_eq!(scene.seen(), 0);
    assert_eq!(
        scene.status("RaftService/Vote", true, 1),
        None,
        "the service reads it"
    );
    assert_eq!(scene.seen(), 1);
}

#[actix_rt::test]
async fn messages_of_calls_without_metadata_must_be_small() {
    let mut scene = scene(10);
    let too_much = Some(Code::InvalidArgument);
    assert_eq!(scene.status("RaftService/Vote", true, 64 << 20), None);
    assert_eq!(scene.status("RaftService/Vote", true, (64 << 20) + 1), too_much);
    assert_eq!(scene.status("PeerService/Identify", false, 4 << 10), None);
    assert_eq!(
        scene.status("PeerService/Identify", false, (4 << 10) + 1),
        too_much
    );
    assert_eq!(scene.status("PeerService/Claim", true, (4 << 10) + 1), too_much);
}

#[actix_rt::test]
async fn each_kind_of_call_has_its_own_limit() {
    let mut scene = scene(2);
    let exhausted = Some(Code::ResourceExhausted);
    let calls: Vec<_> = (0..2).map(|_| scene.call("RaftService/Vote", true, 1)).collect();
    assert_eq!(scene.status("RaftService/Vote", true, 1), exhausted);
    let unverified: Vec<_> = (0..64)
        .map(|_| scene.call("PeerService/Identify", false, 1))
        .collect();
    assert_eq!(scene.status("PeerService/Claim", false, 1), exhausted);
    let streams: Vec<_> = (0..64)
        .map(|_| scene.call("RaftService/AppendStream", true, 1))
        .collect();
    assert_eq!(scene.status("RaftService/InstallSnapshot", true, 1), exhausted);
    drop((calls, unverified, streams));
    assert_eq!(scene.status("RaftService/Vote", true, 1), None);
    assert_eq!(scene.status("PeerService/Claim", false, 1), None);
    assert_eq!(scene.status("RaftService/InstallSnapshot", true, 1), None);
}
