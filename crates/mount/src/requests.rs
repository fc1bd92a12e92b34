//! Runs the kernel's requests. Each begins on the thread that has received it, so what needs no server is answered at once. One that
//! must wait goes on as a task, and can be interrupted.
//!
//! Invariant: the work of a request may be dropped at each `await`. What must go on in any case runs in [`Requests::start`].

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use fuser::{Errno, Request, RequestId};
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::errno::Result;
use crate::fs::{Fs, locked};
use crate::processes::{gives_up, is_umount};

/// The kernel does not interrupt this request of a process that is dying.
pub(crate) const FLUSH: &str = "flush";

/// Whether the process of a request has got a signal.
#[derive(Default)]
pub(crate) struct Interrupt {
    is_set: AtomicBool,
    set: Notify,
}

impl Interrupt {
    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }
}

/// What the work of a request gets.
pub(crate) struct Call {
    pub(crate) fs: Arc<Fs>,
    /// The calling thread. 0: the kernel itself, or a process of another namespace.
    pub(crate) pid: u32,
    pub(crate) interrupt: Arc<Interrupt>,
}

impl Call {
    /// The answer to `statfs`. If umount(8) gets one, it takes the type for `fuse` and skips our helper, which reports losses.
    /// Without one, it looks the type up.
    pub(crate) fn unless_unmounting<T>(&self, space: Result<T>) -> Result<T> {
        match is_umount(self.pid) {
            true => Err(Errno::ENOSYS),
            false => space,
        }
    }
}

/// An answer that can be an error.
pub(crate) trait Reply: Send + 'static {
    fn fail(self, errno: Errno);
}

macro_rules! replies {
    ($($reply:ident)*) => {$(
        impl Reply for fuser::$reply {
            fn fail(self, errno: Errno) {
                self.error(errno);
            }
        }
    )*};
}

replies!(ReplyAttr ReplyCreate ReplyData ReplyDirectory ReplyEmpty ReplyEntry ReplyLock ReplyLseek ReplyOpen);
replies!(ReplyDirectoryPlus ReplyStatfs ReplyStatx ReplyWrite ReplyXattr);

pub(crate) struct Requests {
    pub(crate) fs: Arc<Fs>,
    pub(crate) runtime: Handle,
    waiting: Arc<Mutex<HashMap<RequestId, Arc<Interrupt>>>>,
}

impl Requests {
    pub(crate) fn new(fs: Arc<Fs>) -> Self {
        Self {
            fs,
            runtime: Handle::current(),
            waiting: Arc::default(),
        }
    }

    /// Runs `work` to its end. Its first steps come before those of later requests.
    pub(crate) fn start(&self, work: impl Future<Output = ()> + Send + 'static) {
        let _runtime = self.runtime.enter();
        let mut work = AssertUnwindSafe(work).catch_unwind().boxed();
        if (&mut work).now_or_never().is_none() {
            self.runtime.spawn(work);
        }
    }

    /// Answers `request` with the result of `work`. `name` is its label in the metrics.
    pub(crate) fn serve<R: Reply, T: Send, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        (name, request): (&'static str, &Request),
        reply: R,
        work: impl FnOnce(Call) -> F,
        answer: impl FnOnce(R, T) + Send + 'static,
    ) {
        let (id, pid, began) = (request.request_id(), request.pid(), Instant::now());
        let (fs, waiting) = (self.fs.clone(), self.waiting.clone());
        let interrupt = Arc::new(Interrupt::default());
        let work = work(Call {
            fs: fs.clone(),
            pid,
            interrupt: interrupt.clone(),
        });
        let work = Box::pin(work);
        self.start(async move {
            let mut is_listed = false;
            let interrupted = async {
                locked(&waiting).insert(id, interrupt.clone());
                is_listed = true;
                if name != FLUSH {
                    interrupt.set.notified().await;
                }
                gives_up(pid, || interrupt.is_set()).await;
            };
            let kubelet_has_waited = async {
                // These requests change nothing, so they can end at any time.
                match fs
                    .kubelet_limit
                    .as_ref()
                    .filter(|_| ["getattr", "statfs"].contains(&name))
                {
                    Some(limit) => limit.reached(pid).await,
                    None => std::future::pending().await,
                }
            };
            let result = tokio::select! {
                biased;
                result = work => result,
                () = interrupted => Err(Errno::EINTR),
                () = kubelet_has_waited => Err(Errno::EHOSTDOWN),
            };
            if is_listed {
                locked(&waiting).remove(&id);
            }
            fs.metrics.count(name, began, result.as_ref().err().copied());
            match result {
                Ok(value) => answer(reply, value),
                Err(errno) => reply.fail(errno),
            }
        });
    }

    pub(crate) fn signal(&self, id: RequestId) {
        if let Some(interrupt) = locked(&self.waiting).get(&id) {
            interrupt.is_set.store(true, Ordering::Relaxed);
            interrupt.set.notify_one();
        }
    }
}
