//! Says on stderr for which files a command got a later version, because the one of the moment was thinned out.
//!
//! `Session::run` gives every command a client that reports here, so a command need not know about it.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use minfs_client::{Client, Moment, Node, Target};

use super::output::{Style, print_error, printable};

/// So many files are named. The others are counted.
const NAMED: usize = 5;

/// The stand-ins of one command. They are printed when this is dropped: after the progress bar, and also when the command
/// fails or is interrupted.
pub(crate) struct StandIns(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    /// Inode and version. A command may read a file several times.
    all: HashSet<(u64, u64)>,
    notes: Vec<String>,
}

impl StandIns {
    /// Also returns the client whose reads are observed.
    pub(crate) fn of(client: &Client, style: Style) -> (Self, Client) {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let stand_ins = StandIns(seen.clone());
        let add = move |file: &Target, node: &Node| {
            seen.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .add(file, node, style);
        };
        (stand_ins, client.on_stand_in(add))
    }
}

impl Seen {
    fn add(&mut self, file: &Target, node: &Node, style: Style) {
        if self.all.insert((node.inode, node.version)) && self.notes.len() < NAMED {
            let (path, given) = (&file.path, style.time(Moment::of_change(node.version).unix_ms()));
            self.notes.push(printable(&format!(
                "{path}: the version of that moment was thinned out; using the one of {given}"
            )));
        }
    }
}

impl Drop for StandIns {
    fn drop(&mut self) {
        let seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.notes.iter().for_each(|note| print_error(note));
        if seen.all.len() > NAMED {
            let others = seen.all.len() - NAMED;
            print_error(&format!(
                "and so for {others} more: `minfs --json ls -R --at` marks each with `stand_in`"
            ));
        }
    }
}
