//! Waits for conditions. Tests poll until a condition holds or a time limit has passed, instead of sleeping for a fixed
//! time.

use std::time::{Duration, Instant};

use super::cluster::EVENTUALLY;

/// Calls `fact` until it returns `Some`, and returns that value. If the time limit `bound` passes first, panics with
/// the description `what`.
pub async fn until<T>(what: &str, bound: Duration, mut fact: impl AsyncFnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = fact().await {
            return found;
        }
        assert!(begun.elapsed() < bound, "not within {bound:?}: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until `fact` is true, for at most [`EVENTUALLY`].
pub async fn eventually(what: &str, mut fact: impl AsyncFnMut() -> bool) {
    until(what, EVENTUALLY, async || fact().await.then_some(())).await;
}
