//! Runs FUSE requests. Each request is first polled on the thread that received it, so a request that needs no server
//! is answered immediately. A request that must wait continues as a task, and can be interrupted.
//!
//! Invariant: a request's future may be dropped at any `await`. Work that must always finish is passed to
//! [`Requests::start`].

pub(crate) mod notices;
pub(crate) mod processes;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use fuser::{Errno, Request, RequestId};
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::errno::Result;
use crate::fs::{Fs, locked};
use crate::requests::processes::{gives_up, is_umount};

/// The name of the request that `close` causes. It needs special handling, because the kernel sends no interrupt for it
/// when the process is exiting.
pub(crate) const FLUSH: &str = "flush";

/// The requests that change names, attributes or sizes.
const CHANGES: [&str; 13] = [
    "setattr",
    "mknod",
    "mkdir",
    "symlink",
    "create",
    "unlink",
    "rmdir",
    "rename",
    "link",
    "setxattr",
    "removexattr",
    "fallocate",
    "copy_file_range",
];

/// The requests that the root of a personal mount answers without servers, so that `ls -l`, `df` and `sync` do
/// not wait.
const ABOUT_MOUNT_POINT: [&str; 6] = ["getattr", "statfs", "syncfs", "opendir", "getxattr", "listxattr"];

/// Records whether the process that made a request has received a signal.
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

/// The context that is passed to a request handler.
pub(crate) struct Call {
    pub(crate) fs: Arc<Fs>,
    /// The id of the calling thread, or 0 if the caller is the kernel or is in another pid namespace.
    pub(crate) pid: u32,
    pub(crate) interrupt: Arc<Interrupt>,
}

impl Call {
    /// Passes a `statfs` result through, but fails if the caller is umount(8).
    ///
    /// From a successful `statfs`, umount(8) concludes that the type is plain `fuse`, and skips the MinFS helper that
    /// reports lost writes. After an error, it looks up the exact type instead.
    pub(crate) fn unless_unmounting<T>(&self, space: Result<T>) -> Result<T> {
        if is_umount(self.pid) {
            Err(Errno::ENOSYS)
        } else {
            space
        }
    }
}

/// Completes when the request `name` of the thread `pid` should stop waiting for the servers. In most mounts it never does.
async fn has_waited_enough(fs: &Fs, name: &str, pid: u32) -> Errno {
    let transfers = || match name {
        // A lock waits for its holder, and not for a DataServer.
        "setlk" | "flock" => (fs.transfers.silence(), Duration::MAX),
        _ => (fs.transfers.silence(), fs.transfers.failed().silence()),
    };
    match (&fs.contact, &fs.kubelet_limit) {
        // The kernel drops a mapped page if writing it back fails, and that write has no calling thread.
        (Some(contact), _) if (name, pid) != ("write", 0) => Box::pin(contact.until_away(transfers)).await,
        // `getattr` and `statfs` change nothing, so it is safe to abort them on a timeout.
        (_, Some(limit)) if ["getattr", "statfs"].contains(&name) => {
            limit.reached(pid).await;
            Errno::EHOSTDOWN
        }
        _ => std::future::pending().await,
    }
}

/// A FUSE reply type that can carry an error.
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
replies!(ReplyCopyFileRange ReplyDirectoryPlus ReplyStatfs ReplyStatx ReplyWrite ReplyXattr);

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

    /// Runs `work` to completion. It is polled once immediately, so it starts before any later request does.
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
        let id = request.request_id();
        let pid = request.pid();
        let began = Instant::now();
        let fs = self.fs.clone();
        let waiting = self.waiting.clone();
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
            let work = async {
                if let Some(contact) = fs.contact.as_ref().filter(|_| !ABOUT_MOUNT_POINT.contains(&name)) {
                    contact.admit(CHANGES.contains(&name)).await;
                }
                work.await
            };
            let result = tokio::select! {
                biased;
                result = work => result,
                () = interrupted => Err(Errno::EINTR),
                errno = has_waited_enough(&fs, name, pid) => Err(errno),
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
