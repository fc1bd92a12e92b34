//! Tests the outbox against simulations of typical webhook receivers, with a paused clock.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

type Answer = (Duration, Result<(), DeliveryFailure>);

/// A simulated receiver with a fixed number of workers. It processes every request, even one that the sender has given
/// up on.
struct Simulated {
    workers: Arc<Semaphore>,
    /// Given a message and the time since the start of the test, returns the processing time and the response.
    answer: fn(&str, Duration) -> Answer,
    began: Instant,
    /// Each request, with its time.
    requests: Mutex<Vec<(String, Duration)>>,
}

impl Receiver for Simulated {
    async fn post(&self, message: Bytes, limit: Duration) -> Result<(), (DeliveryFailure, String)> {
        let message = String::from_utf8(message.to_vec()).unwrap();
        let workers = self.workers.clone();
        let (takes, outcome) = (self.answer)(&message, self.began.elapsed());
        self.requests
            .lock()
            .unwrap()
            .push((message, self.began.elapsed()));
        let work = tokio::spawn(async move {
            let _worker = workers.acquire().await;
            sleep(takes).await;
        });
        let answered = timeout(limit, work).await.map_err(|_| DeliveryFailure::TimedOut);
        answered.and(outcome).map_err(|trouble| (trouble, String::new()))
    }

    fn name(&self) -> &str {
        "simulated"
    }
}

fn subject(key: &str) -> Subject {
    Subject {
        bucket: "b".to_owned(),
        key: key.to_owned(),
        erased: None,
    }
}

/// Returns an outbox with events for the keys 1 to `count`. The stamp of each event equals its key.
fn outbox(count: u64) -> Outbox {
    let outbox = Outbox::default();
    (1..=count).for_each(|n| outbox.replace(subject(&n.to_string()), Some(n.to_string().into()), Some(n)));
    outbox
}

/// Delivers for `seconds`, and returns the requests.
async fn deliver(
    outbox: &Outbox,
    workers: usize,
    seconds: u32,
    answer: fn(&str, Duration) -> Answer,
) -> Vec<(String, Duration)> {
    let receiver = Simulated {
        workers: Arc::new(Semaphore::new(workers)),
        answer,
        began: Instant::now(),
        requests: Mutex::default(),
    };
    assert!(
        timeout(seconds * SECOND, outbox.deliver(&receiver))
            .await
            .is_err()
    );
    receiver.requests.into_inner().unwrap()
}

fn left(outbox: &Outbox) -> Vec<String> {
    outbox.queue().events.keys().map(|it| it.key.clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_slow_receiver_gets_each_event_once_and_is_never_idle() {
    type Behaviour = fn(&str, Duration) -> Answer;
    let receivers: [(usize, u32, Behaviour); 4] = [
        (1, 301, |_, _| (3 * SECOND, Ok(()))),
        (1, 2501, |_, _| (25 * SECOND, Ok(()))),
        (16, 40, |_, _| (3 * SECOND, Ok(()))),
        (1, 160, |key, _| {
            (
                if key.parse::<u32>().unwrap() < 50 {
                    SECOND / 100
                } else {
                    3 * SECOND
                },
                Ok(()),
            )
        }),
    ];
    for (workers, seconds, answer) in receivers {
        let outbox = outbox(100);
        let requests = deliver(&outbox, workers, seconds, answer).await;
        assert_eq!(
            (left(&outbox), requests.len()),
            (vec![], 100),
            "within {seconds} s"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_receiver_that_needs_minutes_gets_everything() {
    let slow: [fn(&str, Duration) -> Answer; 2] =
        [|_, _| (45 * SECOND, Ok(())), |_, _| (150 * SECOND, Ok(()))];
    for answer in slow {
        let outbox = outbox(20);
        deliver(&outbox, 1, 20_000, answer).await;
        assert_eq!(left(&outbox), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn one_bad_event_holds_back_no_other_and_survives_a_restart() {
    let bad: [fn(&str, Duration) -> Answer; 3] = [
        |key, _| {
            (
                SECOND / 10,
                if key == "1" {
                    Err(DeliveryFailure::Refused)
                } else {
                    Ok(())
                },
            )
        },
        |key, _| {
            (
                SECOND / 10,
                if key == "1" {
                    Err(DeliveryFailure::Unavailable(None))
                } else {
                    Ok(())
                },
            )
        },
        |key, _| (if key == "1" { 9999 * SECOND } else { SECOND / 10 }, Ok(())),
    ];
    for answer in bad {
        let outbox = outbox(100);
        assert_eq!(outbox.checkpoint().0, 0);
        let requests = deliver(&outbox, 100, 3600, answer).await;
        let (of_bad, others): (Vec<_>, Vec<_>) = requests.iter().partition(|(key, _)| key == "1");
        assert!(
            others.len() == 99 && others[98].1 < 41 * SECOND,
            "{:?}",
            others.last()
        );
        let most = 10 + 3600 / (RETRIES.1 / 2).as_secs() as usize;
        assert!((5..most).contains(&of_bad.len()), "{}", of_bad.len());
        assert_eq!((left(&outbox), outbox.failures().0), (vec!["1".to_owned()], 1));

        let (cursor, parked) = outbox.checkpoint();
        let next = Outbox::default();
        next.restore(&parked);
        assert_eq!((cursor, next.checkpoint()), (u64::MAX, (u64::MAX, parked)));
        assert_eq!(
            deliver(&next, 1, 1, |_, _| (Duration::ZERO, Ok(()))).await[0].0,
            "1"
        );
        assert_eq!(outbox.give_up(SECOND, |_| false), [subject("1")]);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_obeyed_and_an_outage_ends_at_once() {
    let outbox = outbox(100);
    let busy = |_: &str, at| {
        (
            Duration::ZERO,
            if at < SECOND {
                Err(DeliveryFailure::Unavailable(Some(90 * SECOND)))
            } else {
                Ok(())
            },
        )
    };
    let requests = deliver(&outbox, 16, 92, busy).await;
    assert!(requests.len() == 101 && requests[1].1 >= 90 * SECOND);

    let outbox = self::outbox(100);
    let away = |_: &str, at| {
        (
            Duration::ZERO,
            if at < 3600 * SECOND {
                Err(DeliveryFailure::Unavailable(None))
            } else {
                Ok(())
            },
        )
    };
    let requests = deliver(&outbox, 16, 3616, away).await;
    assert!(
        left(&outbox).is_empty() && requests.len() < 1600,
        "{}",
        requests.len()
    );
}

#[tokio::test(start_paused = true)]
async fn a_minute_after_any_trouble_the_pace_is_full_again() {
    const FINE: Answer = (SECOND, Ok(()));
    let troubles: [fn(&str, Duration) -> Answer; 4] = [
        |_, at| {
            if at < 600 * SECOND {
                (40 * SECOND, Ok(()))
            } else {
                FINE
            }
        },
        |_, at| {
            if (590..600).contains(&at.as_secs()) {
                (9999 * SECOND, Ok(()))
            } else {
                FINE
            }
        },
        |_, at| {
            if at < 600 * SECOND {
                (SECOND, Err(DeliveryFailure::Refused))
            } else {
                FINE
            }
        },
        |_, at| {
            if at < 600 * SECOND {
                (SECOND, Err(DeliveryFailure::Unavailable(None)))
            } else {
                FINE
            }
        },
    ];
    for (number, trouble) in troubles.into_iter().enumerate() {
        let requests = deliver(&outbox(12_000), 100, 670, trouble).await;
        let last = requests.iter().filter(|(_, at)| *at >= 660 * SECOND).count();
        assert!(last >= 150, "trouble {number}: {last} requests in ten seconds");
    }
    let outbox = outbox(2);
    deliver(&outbox, 1, 3660, |key, at| {
        if key == "1" && at < 3600 * SECOND {
            (SECOND, Err(DeliveryFailure::Refused))
        } else {
            FINE
        }
    })
    .await;
    assert!(outbox.is_empty());
}
