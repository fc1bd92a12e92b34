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

fn answer_of(bytes: usize, budget: &FairBudget) -> Result<Response<Body>, Infallible> {
    let mut answer = Encoded::new(budget.share(Tenant::default()));
    for _ in 0..bytes / 1000 {
        answer.merge(&vec![7_u8; 1000]).unwrap();
    }
    let mut response = Response::new(Body::empty());
    *response.extensions_mut() = answer.into_response::<()>().into_parts().2;
    Ok(response)
}

#[tokio::test]
async fn a_large_answer_that_is_not_read_in_time_ends_and_a_small_one_does_not() {
    for (bytes, code) in [(1000, tonic::Code::Ok), (8 << 20, tonic::Code::DeadlineExceeded)] {
        let budget = FairBudget::new(16 << 20);
        let answers = tower::service_fn(|_| std::future::ready(answer_of(bytes, &budget)));
        let mut service = Limited::new(answers, NoTime);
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
