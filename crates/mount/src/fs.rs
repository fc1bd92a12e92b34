//! The state of one mount, which all requests share.
//!
//! Invariant: no mutex is held across an `await`. Where two are held, the table of files comes first, then a file, then the small
//! files or the losses, then the leases or the inodes.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fuser::Errno;
use minfs_client::files::Files;
use minfs_client::proto::limits::MAX_DEPTH;
use minfs_client::{Client, Moment};
use minfs_leases::Mode;
use tokio::sync::Semaphore;

use crate::Options;
use crate::errno::Result;
use crate::file::{File, MAX_BUFFERED, OpenFile, SmallFiles};
use crate::inodes::{Address, Inodes, Place, ROOT, What};
use crate::leases::Leases;
use crate::listing::Listing;
use crate::losses::Losses;
use crate::metrics::Metrics;
use crate::notices::Notices;
use crate::owners::Owners;
use crate::past::Links;
use crate::processes::{FOR_KUBELET, KubeletLimit};
use crate::sessions::Sessions;

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// So many open files are looked at in the background at once.
const FOLLOWERS: usize = 32;

/// Files and directories share these numbers, because `getattr` may name either.
static NEXT_HANDLE: AtomicU64 = AtomicU64::new(1);

/// What programs have open, by the kernel's file handle.
pub(crate) struct Handles<T> {
    open: Mutex<HashMap<u64, Arc<T>>>,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Self {
            open: Mutex::default(),
        }
    }
}

impl<T> Handles<T> {
    pub(crate) fn add(&self, open: T) -> u64 {
        let handle = NEXT_HANDLE.fetch_add(1, Ordering::Relaxed);
        locked(&self.open).insert(handle, Arc::new(open));
        handle
    }

    pub(crate) fn get(&self, handle: u64) -> Result<Arc<T>> {
        locked(&self.open).get(&handle).cloned().ok_or(Errno::EBADF)
    }

    pub(crate) fn remove(&self, handle: u64) -> Option<Arc<T>> {
        locked(&self.open).remove(&handle)
    }

    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        locked(&self.open).values().cloned().collect()
    }
}

pub(crate) struct Fs {
    /// At the moment of the mounted tree.
    pub(crate) transfers: Files,
    /// The path of the mounted directory in the cluster.
    pub(crate) path: String,
    /// See [`OWN_PAST`](crate::past::OWN_PAST).
    pub(crate) has_own_past: bool,
    pub(crate) kubelet_limit: Option<KubeletLimit>,
    root: Address,
    pub(crate) sessions: Sessions,
    inodes: Mutex<Inodes>,
    losses: Mutex<Losses>,
    /// The files that are open or have buffered writes, by the kernel's number.
    pub(crate) files: Mutex<HashMap<u64, Arc<File>>>,
    pub(crate) open_files: Handles<OpenFile>,
    pub(crate) listings: Handles<Listing>,
    pub(crate) links: Mutex<Links>,
    /// One permit for each byte.
    pub(crate) write_buffer: Arc<Semaphore>,
    pub(crate) read_ahead: Arc<Semaphore>,
    pub(crate) known_bytes: Arc<Semaphore>,
    pub(crate) followers: Semaphore,
    pub(crate) small_files: Mutex<SmallFiles>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) notices: Arc<Notices>,
    pub(crate) metrics: Metrics,
    pub(crate) owners: Owners,
}

impl Fs {
    /// `root`: the mounted directory.
    pub(crate) fn new(transfers: Files, options: &Options, root: Address) -> Self {
        let eighth = usize::try_from(options.cache_bytes)
            .unwrap_or(usize::MAX)
            .min(Semaphore::MAX_PERMITS)
            / 8;
        let is_sync = options
            .mount_options
            .iter()
            .any(|it| it == "sync" || it == "dirsync");
        let most = options
            .read_leases
            .then_some(if options.write_leases && !is_sync {
                Mode::Write
            } else {
                Mode::Read
            });
        let notices = Arc::<Notices>::default();
        Self {
            transfers,
            path: options.path.clone(),
            has_own_past: options.mount_options.iter().any(|it| it == crate::past::OWN_PAST),
            kubelet_limit: options
                .mount_options
                .iter()
                .any(|it| it == FOR_KUBELET)
                .then(KubeletLimit::default),
            root,
            sessions: Sessions::default(),
            inodes: Mutex::default(),
            losses: Mutex::default(),
            files: Mutex::default(),
            open_files: Handles::default(),
            listings: Handles::default(),
            links: Mutex::default(),
            write_buffer: Arc::new(Semaphore::new(MAX_BUFFERED)),
            read_ahead: Arc::new(Semaphore::new(5 * eighth)),
            known_bytes: Arc::new(Semaphore::new(eighth)),
            followers: Semaphore::new(FOLLOWERS),
            small_files: Mutex::new(SmallFiles::new(2 * eighth as u64)),
            leases: Leases::new(most, notices.clone()),
            notices,
            metrics: Metrics::default(),
            owners: Owners::new(options),
        }
    }

    pub(crate) fn client(&self, moment: Moment) -> Client {
        self.transfers.client().at(moment)
    }

    pub(crate) fn inodes(&self) -> MutexGuard<'_, Inodes> {
        locked(&self.inodes)
    }

    pub(crate) fn losses(&self) -> MutexGuard<'_, Losses> {
        locked(&self.losses)
    }

    pub(crate) fn what(&self, number: u64) -> What {
        let known = self.inodes().get(number).map(|inode| inode.what.clone());
        let what = known.unwrap_or_else(|| match number {
            ROOT => What::Real(self.root.clone()),
            directory => What::Real(Address::of_directory(self.root.tree, directory)),
        });
        if let What::Real(address) = &what {
            self.note_use(address.tree);
        }
        what
    }

    /// The place of an inode, then that of its directory, and so on, as far as they are known.
    pub(crate) fn places_up_from(&self, number: u64) -> Vec<Place> {
        let inodes = self.inodes();
        let place_of = |number| inodes.last_place(number);
        // Renames of other clients can leave a circle here.
        std::iter::successors(place_of(number), |place| place_of(place.parent))
            .take(MAX_DEPTH as usize)
            .collect()
    }

    /// The address of what can be changed.
    pub(crate) fn present(&self, number: u64) -> Result<Address> {
        match self.what(number) {
            What::Real(address) if address.is_present() => Ok(address),
            What::Real(_) | What::Past(_) | What::Link(_) => Err(Errno::EROFS),
        }
    }

    /// The inode that the kernel knows by this number. Of what is in `.past`, it is none.
    pub(crate) fn inode_of(&self, number: u64) -> u64 {
        if number == ROOT { self.root.inode } else { number }
    }

    /// The other way round.
    pub(crate) fn number_of(&self, inode: u64) -> u64 {
        if inode == self.root.inode { ROOT } else { inode }
    }
}
