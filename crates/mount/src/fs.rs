//! The state of one mount, which all requests share.
//!
//! Invariant: none of these mutexes is held across an `await`. To avoid deadlocks, lock them in this order: `files`,
//! the state of one file, `prefetcher` or `losses`, `leases`, and finally `inodes`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use fuser::Errno;
use minfs_client::files::Files;
use minfs_client::proto::limits::MAX_DEPTH;
use minfs_client::{Client, Moment};
use minfs_leases::Mode;
use tokio::sync::Semaphore;

use crate::Options;
use crate::attributes::owners::Owners;
use crate::attributes::probe::Probes;
use crate::attributes::rights::Rights;
use crate::errno::Result;
use crate::file::{File, MAX_BUFFERED, OpenFile, Prefetcher, Unlimited};
use crate::inodes::{Address, ChildName, InodeKind, Inodes, ROOT, Tree};
use crate::leases::Leases;
use crate::metrics::Metrics;
use crate::names::listing::Listing;
use crate::names::past::Links;
use crate::names::spelling::{Spelling, UTF8_NAMES};
use crate::requests::notices::Notices;
use crate::requests::processes::{FOR_KUBELET, ID_MAPPING, KubeletLimit};
use crate::servers::losses::Losses;
use crate::servers::offline::Contact;
use crate::servers::sessions::Sessions;

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether `client` acts as a user, whose rights may be limited.
pub(crate) fn has_user(client: &Client) -> bool {
    client.options().token.is_some() || client.options().tls.identity().is_some()
}

/// The maximum number of open files that are polled for changes concurrently.
const FOLLOWERS: usize = 32;

/// The next file handle. Files and directories use one counter, because `getattr` can pass a handle of either kind.
static NEXT_HANDLE: AtomicU64 = AtomicU64::new(1);

/// A table of open files or open directories, keyed by the FUSE file handle.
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
    /// The client for file content. It reads at the point in time that is mounted.
    pub(crate) transfers: Files,
    /// The path of the mounted directory in the cluster.
    pub(crate) path: String,
    /// Whether `.past` hides other directories that once had the same path. See [`OWN_PAST`](crate::names::past::OWN_PAST).
    pub(crate) has_own_past: bool,
    /// Whether the mount has the option `ignore_modes`.
    pub(crate) ignores_modes: bool,
    /// Whether the kernel lets other accounts use the mount, as far as the modes allow.
    pub(crate) allows_others: bool,
    /// Whether the root's mode has been changed through this mount. Until then, a personal mount shows 0700.
    pub(crate) shows_root_mode: AtomicBool,
    /// Set for a personal mount that shows its user's rights in the modes.
    pub(crate) rights: Option<Rights>,
    pub(crate) kubelet_limit: Option<KubeletLimit>,
    /// Whether id-mapped bind mounts are allowed. The kernel then does not say who makes a request.
    pub(crate) allows_id_mapping: bool,
    /// Set for a personal mount.
    pub(crate) contact: Option<Contact>,
    /// The mounted directory. A mount that has started without its servers serves no request that needs it until it is set.
    pub(crate) root: OnceLock<Address>,
    pub(crate) unlimited: Mutex<Unlimited>,
    pub(crate) sessions: Sessions,
    inodes: Mutex<Inodes>,
    losses: Mutex<Losses>,
    /// The files that are open or have buffered writes, keyed by the kernel's inode number.
    pub(crate) files: Mutex<HashMap<u64, Arc<File>>>,
    pub(crate) open_files: Handles<OpenFile>,
    pub(crate) listings: Handles<Listing>,
    pub(crate) links: Mutex<Links>,
    /// This semaphore and the next two are memory budgets, with one permit per byte.
    pub(crate) write_buffer: Arc<Semaphore>,
    pub(crate) read_ahead: Arc<Semaphore>,
    pub(crate) known_bytes: Arc<Semaphore>,
    pub(crate) followers: Semaphore,
    pub(crate) prefetcher: Mutex<Prefetcher>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) notices: Arc<Notices>,
    pub(crate) probes: Probes,
    pub(crate) metrics: Metrics,
    pub(crate) owners: Owners,
}

impl Fs {
    pub(crate) fn new(transfers: Files, options: &Options, owners: Owners) -> Self {
        let eighth = usize::try_from(options.cache_bytes)
            .unwrap_or(usize::MAX)
            .min(Semaphore::MAX_PERMITS)
            / 8;
        let is_sync = options.has("sync") || options.has("dirsync");
        // A mount that is cut off makes others wait for its write leases and risks conflicts, and laptops are often cut off.
        let may_queue = options.write_leases && !is_sync && !owners.is_personal();
        let most = options
            .read_leases
            .then_some(if may_queue { Mode::Write } else { Mode::Read });
        let spelling = if options.has(UTF8_NAMES) {
            Spelling::Stored
        } else {
            Spelling::Original
        };
        let notices = Arc::new(Notices::new(spelling));
        let ignores_modes = options.has(crate::attributes::owners::IGNORE_MODES);
        let shows_rights =
            owners.is_personal() && !ignores_modes && !options.read_only && has_user(transfers.client());
        Self {
            transfers,
            path: options.path.clone(),
            ignores_modes,
            allows_others: options.allow_other,
            shows_root_mode: AtomicBool::new(false),
            rights: shows_rights.then(Rights::default),
            has_own_past: options.has(crate::names::past::OWN_PAST),
            kubelet_limit: options.has(FOR_KUBELET).then(KubeletLimit::default),
            allows_id_mapping: options.has(ID_MAPPING) || options.has(FOR_KUBELET),
            contact: owners.is_personal().then(Contact::new),
            root: OnceLock::new(),
            unlimited: Mutex::default(),
            sessions: Sessions::default(),
            inodes: Mutex::default(),
            losses: Mutex::default(),
            files: Mutex::default(),
            open_files: Handles::default(),
            listings: Handles::default(),
            links: Mutex::default(),
            write_buffer: Arc::new(Semaphore::new(MAX_BUFFERED)),
            read_ahead: Arc::new(Semaphore::new(4 * eighth)),
            known_bytes: Arc::new(Semaphore::new(eighth)),
            followers: Semaphore::new(FOLLOWERS),
            prefetcher: Mutex::new(Prefetcher::new(2 * eighth as u64, eighth as u64)),
            leases: Leases::new(most, notices.clone()),
            notices,
            probes: Probes::default(),
            metrics: Metrics::default(),
            owners,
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

    pub(crate) fn what(&self, number: u64) -> InodeKind {
        let known = self.inodes().get(number).map(|inode| inode.what.clone());
        let what = known.unwrap_or_else(|| {
            let root = self.root.get().filter(|_| number == ROOT).cloned();
            let tree = Tree {
                moment: self.transfers.client().moment(),
                id: 0,
            };
            InodeKind::Real(root.unwrap_or_else(|| Address::of_directory(tree, number)))
        });
        if let InodeKind::Real(address) = &what {
            self.note_use(address.tree);
        }
        what
    }

    /// Returns the parent and name of an inode and of each of its known ancestors, innermost first.
    pub(crate) fn places_up_from(&self, number: u64) -> Vec<ChildName> {
        let inodes = self.inodes();
        let place_of = |number| inodes.last_place(number);
        // Limit the depth, because renames by other clients can leave a cycle in this table.
        std::iter::successors(place_of(number), |place| place_of(place.parent))
            .take(MAX_DEPTH as usize)
            .collect()
    }

    /// Returns the address of an inode that may be changed. Fails with `EROFS` for anything in the history.
    pub(crate) fn present(&self, number: u64) -> Result<Address> {
        match self.what(number) {
            InodeKind::Real(address) if address.is_present() => Ok(address),
            InodeKind::Real(_) | InodeKind::Past(_) | InodeKind::Link(_) => Err(Errno::EROFS),
        }
    }

    /// Converts the kernel's inode number into the cluster's. For an entry in `.past`, the result matches no real
    /// inode.
    pub(crate) fn inode_of(&self, number: u64) -> u64 {
        self.root
            .get()
            .filter(|_| number == ROOT)
            .map_or(number, |root| root.inode)
    }

    /// Converts the cluster's inode number into the kernel's.
    pub(crate) fn number_of(&self, inode: u64) -> u64 {
        if inode == self.inode_of(ROOT) { ROOT } else { inode }
    }
}
