//! Computes how many connections this process can serve within its limit of open files.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors that are not for clients: files of the state, the log and snapshots, connections to peers and to
/// etcd, and listeners.
const RESERVED: u64 = 768;

/// A port gets one excess connection per this many served connections. An excess connection is accepted only to refuse
/// its requests with a status.
const EXCESS_SHARE: u64 = 16;

/// How many clients can be connected at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// The maximum number of connections that are served normally.
    pub served: usize,
    /// The number of additional connections that are accepted only to refuse their requests with a status.
    pub excess: usize,
}

/// Returns how many of the `wanted` connections one port can serve, and logs a warning if the limit of open files
/// allows fewer. `what` names the port or its setting in the warning. First raises that limit with
/// [`allow_open_files`].
pub fn capacity_for(wanted: usize, what: &str) -> Capacity {
    let open = allow_open_files();
    let capacity = capacity_within(wanted, open);
    if capacity.served < wanted {
        log::warn!(
            "serving at most {} connections instead of {wanted} ({what}): the system allows this process {open} open files; \
             raise that limit (ulimit -n, LimitNOFILE)",
            capacity.served
        );
    }
    capacity
}

/// Raises this process's limit of open files as far as the system allows. Returns the limit that now holds.
pub fn allow_open_files() -> u64 {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    // Ignore a failure: the old limit then stays in force.
    let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
    open_files()
}

fn open_files() -> u64 {
    // `None` means no limit.
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The file descriptors that connections leave to the process's own files.
///
/// A new socket gets the lowest free number. So if connections keep away from the highest numbers, those stay free,
/// whichever ports and outgoing connections the process has.
#[derive(Clone, Copy, Debug)]
pub struct Reserve {
    open: u64,
    size: u64,
}

impl Reserve {
    /// Returns the reserve for the present limit of open files.
    pub fn of_process() -> Reserve {
        let open = open_files();
        Reserve {
            open,
            size: (RESERVED * 2 / 3).min(open / 2),
        }
    }

    fn left_above(self, socket: &impl AsRawFd) -> u64 {
        self.open.saturating_sub(socket.as_raw_fd().unsigned_abs().into())
    }

    /// Whether this new `socket` shows that idle connections should be closed.
    pub(super) fn is_near(self, socket: &impl AsRawFd) -> bool {
        self.left_above(socket) < self.size
    }

    /// Whether this new `socket` must be closed again.
    pub fn is_taken_by(self, socket: &impl AsRawFd) -> bool {
        self.left_above(socket) < self.size / 4 * 3
    }
}

fn capacity_within(wanted: usize, open: u64) -> Capacity {
    let for_clients = open.saturating_sub(RESERVED).max(open / 4);
    let max_served = for_clients - for_clients.div_ceil(EXCESS_SHARE + 1);
    let served = (wanted as u64).min(max_served).max(1);
    let excess = (served / EXCESS_SHARE)
        .max(16)
        .min(for_clients.saturating_sub(served));
    let to_usize = |count: u64| usize::try_from(count).unwrap_or(usize::MAX);
    Capacity {
        served: to_usize(served),
        excess: to_usize(excess),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_enough_open_files_all_wanted_connections_are_served() {
        let all = Capacity {
            served: 16_384,
            excess: 1024,
        };
        assert_eq!(capacity_within(16_384, 20_000), all);
        assert_eq!(capacity_within(16_384, 1 << 20), all);
        assert_eq!(capacity_within(16_384, 1 << 40), all);
    }

    #[test]
    fn with_few_open_files_some_are_reserved_for_the_server_itself() {
        for open in [64, 256, 1024, 4096, 16_384] {
            let Capacity { served, excess } = capacity_within(16_384, open);
            let rest = open - served as u64 - excess as u64;
            assert!(served < 16_384 && served as u64 >= open / 5, "{open}: {served}");
            assert!(rest >= RESERVED.min(open / 2), "{open}: {rest} are reserved");
        }
    }

    #[test]
    fn the_limit_of_open_files_is_raised_as_far_as_allowed_and_never_lowered() {
        let limit = getrlimit(Resource::Nofile);
        let hard = limit.maximum.unwrap();
        let current = Some(hard - 1);
        setrlimit(Resource::Nofile, Rlimit { current, ..limit }).unwrap();
        assert_eq!((allow_open_files(), open_files()), (hard, hard));
        assert_eq!((capacity_for(10, "test").served, open_files()), (10, hard));
    }
}
