//! The time for which a large answer may hold its memory.

use http_body_util::BodyExt;

use super::*;

/// Admits every call, and gives large answers no time.
#[derive(Clone)]
struct NoTime;

impl AdmissionPolicy for NoTime {
    const LARGE_RESPONSE_TIMEOUT: Duration = Duration::ZERO;

    fn admit(&self, _: &mut Request<Body>) -> Result<CallLimits, Status> {
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        Ok(CallLimits {
            permit: UntilSent::new(permit, Tenant::default()),
            message: None,
            deadline: None,
            whole_response: false,
        })
    }

    fn deadline_exceeded(&self) -> Status {
        Status::deadline_exceeded("too late")
    }
}

/// Answers with so many bytes.
struct Answers(usize, FairBudget);

impl Service<Request<Body>> for Answers {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<Body>) -> Self::Future {
        let mut answer = Encoded::new(self.1.share(Tenant::default()));
        for _ in 0..self.0 / 1000 {
            answer.merge(&vec![7_u8; 1000]).unwrap();
        }
        let mut response = Response::new(Body::empty());
        *response.extensions_mut() = answer.into_response::<()>().into_parts().2;
        std::future::ready(Ok(response))
    }
}

#[tokio::test]
async fn a_large_answer_that_is_not_read_in_time_ends_and_a_small_one_does_not() {
    for (bytes, code) in [(1000, tonic::Code::Ok), (8 << 20, tonic::Code::DeadlineExceeded)] {
        let mut service = Limited::new(Answers(bytes, FairBudget::new(16 << 20)), NoTime);
        let response = service.call(Request::new(Body::empty())).await.unwrap();
        // The timer of the answer is due before this one.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut body = response.into_body();
        let status = loop {
            let frame = body.frame().await.unwrap();
            match frame.map(Frame::into_trailers) {
                Ok(Ok(trailers)) => break Status::from_header_map(&trailers).unwrap(),
                Ok(Err(_data)) => (),
                Err(status) => break status,
            }
        };
        assert_eq!(status.code(), code, "{bytes} bytes");
    }
}
