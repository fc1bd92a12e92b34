//! Computes the MD5 digests of several uploads together, with vector instructions.
//!
//! Each step of MD5 depends on the previous step, so a single stream cannot be vectorized. Eight independent streams
//! can, and together they take little longer than one. A worker thread therefore hashes up to [`LANES`] jobs side by
//! side, one slice of each at a time. After each slice it picks up newly arrived jobs.
//!
//! Invariant: a job never waits for another job to arrive or to finish.

use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use bytes::{Buf, Bytes};
use md5_many::{Md5Many, Md5State};
use tokio::sync::oneshot;

/// The number of MD5 streams that one AVX2 instruction processes.
const LANES: usize = 8;

/// How many bytes of each job a worker hashes before it checks for new jobs.
const SLICE: usize = 64 << 10;

/// Half the number of CPUs. Once this many workers are running, new hashing jobs share a worker. Until then each job
/// gets its own worker, because a job that is hashed alone is a third faster.
static SPARE_PROCESSORS: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |count| count.get().div_ceil(2)));

struct Job {
    state: Md5State,
    data: Bytes,
    done: oneshot::Sender<Md5State>,
}

/// The hashing jobs and workers of the whole process.
struct Work {
    /// The hashing jobs that have no worker yet. A running worker picks them up after it has hashed its current slice
    /// of data.
    waiting: Vec<Job>,
    workers: usize,
    /// The number of unfinished jobs, both waiting and running.
    jobs: usize,
}

fn work() -> MutexGuard<'static, Work> {
    static WORK: Mutex<Work> = Mutex::new(Work {
        waiting: Vec::new(),
        workers: 0,
        jobs: 0,
    });
    WORK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Adds `data` to `state` on another thread.
pub(super) fn update(state: Md5State, data: Bytes) -> oneshot::Receiver<Md5State> {
    let (done, result) = oneshot::channel();
    let job = Job { state, data, done };
    let mut work = work();
    work.jobs += 1;
    if work.workers >= *SPARE_PROCESSORS && work.jobs <= work.workers * LANES {
        work.waiting.push(job);
        return result;
    }
    work.workers += 1;
    drop(work);
    let worker = Worker(vec![job]);
    tokio::task::spawn_blocking(move || drop(worker));
    result
}

/// Hashes its jobs in `drop`. The work therefore happens even if the runtime shuts down and discards the task, which
/// matters because jobs from other runtimes may be waiting for this worker.
struct Worker(Vec<Job>);

impl Drop for Worker {
    fn drop(&mut self) {
        let engine = Md5Many::new();
        let jobs = &mut self.0;
        while !jobs.is_empty() {
            hash_slice(engine, jobs);
            let mut work = work();
            for job in jobs.extract_if(.., |job| job.data.is_empty()) {
                work.jobs -= 1;
                // The receiver may be gone because its upload has failed.
                let _ = job.done.send(job.state);
            }
            let taken = work.waiting.len().min(LANES - jobs.len());
            jobs.extend(work.waiting.drain(..taken));
            work.workers -= usize::from(jobs.is_empty());
        }
    }
}

/// Hashes the next bytes of each job.
fn hash_slice(engine: Md5Many, jobs: &mut [Job]) {
    let length = jobs.iter().map(|job| job.data.len()).fold(SLICE, usize::min);
    if let [job] = jobs {
        job.state.update(&job.data[..length]);
    } else {
        // The fastest vector code needs input of equal length in all SIMD lanes. So fill the unused lanes with copies
        // of the jobs, and ignore those results.
        let lane = |lane: usize| &jobs[lane % jobs.len()];
        let mut states: [Md5State; LANES] = std::array::from_fn(|at| lane(at).state);
        let slices: [&[u8]; LANES] = std::array::from_fn(|at| &lane(at).data[..length]);
        engine.update_many(&mut states, &slices);
        jobs.iter_mut()
            .zip(states)
            .for_each(|(job, state)| job.state = state);
    }
    jobs.iter_mut().for_each(|job| job.data.advance(length));
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use md5::{Digest, Md5};

    use super::*;

    /// Compares the digests with the crate `md-5`, which is an independent implementation.
    #[tokio::test]
    async fn any_number_of_streams_of_any_lengths_get_their_true_digests() {
        for streams in [1, 2, 3, 7, 8, 9, 40] {
            let hashed = (0..streams).map(async |stream| {
                let mut state = Md5State::new();
                let mut expected = Md5::new();
                for _ in 0..4 {
                    let length = rand::random_range(0..5 * SLICE) & if stream % 2 == 0 { !63 } else { !0 };
                    let mut data = vec![0; length];
                    rand::fill(&mut data[..]);
                    expected.update(&data);
                    state = update(state, data.into()).await.unwrap();
                }
                assert_eq!(state.finalize(), <[u8; 16]>::from(expected.finalize()));
            });
            join_all(hashed).await;
        }
    }
}
