//! Warns on stderr when a command reads a later version of a file than the user asked for.
//!
//! The history drops short-lived versions early ("thinning"), and a read then gets a later version, called a stand-in.
//! `Session::run` gives every command a client that reports stand-ins to this module, so the commands need no code for
//! it.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use minfs_client::{Client, Moment, Node, Target};

use super::output::{Style, print_error, printable};

/// The maximum number of files that get their own warning. Any further files are only counted.
const NAMED: usize = 5;

/// Collects the files for which one command got a later version than requested. The warnings are printed on drop, so
/// they appear after the progress bar, even if the command fails or is interrupted.
pub(crate) struct StandIns(Arc<Mutex<SeenStandIns>>);

#[derive(Default)]
struct SeenStandIns {
    /// The inode and version of each file seen so far, so that a file that is read repeatedly counts only once.
    all: HashSet<(u64, u64)>,
    notes: Vec<String>,
}

impl StandIns {
    /// Returns a new collector, and a copy of `client` that reports substituted versions to it.
    pub(crate) fn of(client: &Client, style: Style) -> (Self, Client) {
        let seen = Arc::new(Mutex::new(SeenStandIns::default()));
        let stand_ins = StandIns(seen.clone());
        let add = move |file: &Target, node: &Node| {
            seen.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .add(file, node, style);
        };
        (stand_ins, client.on_stand_in(add))
    }
}

impl SeenStandIns {
    fn add(&mut self, file: &Target, node: &Node, style: Style) {
        if self.all.insert((node.inode, node.version)) && self.notes.len() < NAMED {
            let path = &file.path;
            let given = style.time(Moment::of_change(node.version).unix_ms());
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
