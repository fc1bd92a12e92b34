//! Decides which tests of a test program run at the same time.
//!
//! A test that must run alone waits until no other test runs or waits. With many test threads, such tests therefore come
//! last, and no core is idle while one of them waits for a long test to end. `scripts/test.sh` starts that many threads.

use std::num::NonZero;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

static TURNS: Mutex<Turns> = Mutex::new(Turns {
    is_taken_alone: false,
    sharing: 0,
    waiting_to_share: 0,
});
static TURN_ENDED: Condvar = Condvar::new();

struct Turns {
    is_taken_alone: bool,
    sharing: usize,
    waiting_to_share: usize,
}

/// A test's permission to run. The test must keep this guard until it ends.
pub struct Turn {
    began: Instant,
}

impl Drop for Turn {
    fn drop(&mut self) {
        // With `--show-output`, this shows which tests make a run long.
        println!("the test took {} s", self.began.elapsed().as_secs());
        let mut turns = turns();
        if turns.is_taken_alone {
            turns.is_taken_alone = false;
        } else {
            turns.sharing -= 1;
        }
        TURN_ENDED.notify_all();
    }
}

fn turns() -> MutexGuard<'static, Turns> {
    TURNS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits until the calling test can run alone in this process. Use this for tests that measure time or need most of the
/// CPUs.
pub fn turn() -> Turn {
    let is_busy = |turns: &mut Turns| turns.is_taken_alone || turns.sharing + turns.waiting_to_share > 0;
    TURN_ENDED.wait_while(turns(), is_busy).unwrap().is_taken_alone = true;
    Turn {
        began: Instant::now(),
    }
}

/// Waits until the calling test can run beside others. Tests that call this function must not measure time.
pub fn shared_turn() -> Turn {
    // These tests wait for timers and disks much of the time, so one more can run than there are cores.
    let most = std::thread::available_parallelism().map_or(1, NonZero::get) + 1;
    turns().waiting_to_share += 1;
    let is_busy = |turns: &mut Turns| turns.is_taken_alone || turns.sharing >= most;
    let mut turns = TURN_ENDED.wait_while(turns(), is_busy).unwrap();
    turns.waiting_to_share -= 1;
    turns.sharing += 1;
    Turn {
        began: Instant::now(),
    }
}
