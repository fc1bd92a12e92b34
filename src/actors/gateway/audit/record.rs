//! Builds the lines of the audit log: who did what, from which address, and with which outcome.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use minfs_daemon::observability::record::{AuditEvent, Author, Recorder};
use minfs_proto::ids::InodeId;
use minfs_state::domain::access::rights::real_path;
use minfs_state::domain::command::{
    Applied, ClientOp, MountOp, Op, Outcome, Refusal, RefusalKind, Target, UpkeepOp, UserOp,
};
use minfs_state::storage::StateReader;
use minfs_state::storage::tables::meter::ReadBudget;

use crate::gateway::scanner::MEDIUM;

/// An audit event together with the caller who caused it.
#[derive(Clone, Debug)]
pub(crate) struct Trace {
    pub author: Author,
    pub event: AuditEvent,
}

/// The outcome that is logged for a successful operation.
pub(crate) const DONE: &str = "done";

/// The name of lease operations, which are left out of the audit log. A mount requests leases automatically, and
/// continues to work if they are refused.
const LEASE: &str = "lease";

/// Returns the outcome to log for a refused operation.
pub(crate) fn outcome_of(refusal: &Refusal) -> String {
    match refusal.kind {
        RefusalKind::PermissionDenied => format!("permission denied: {}", refusal.message),
        RefusalKind::InvalidArgument
        | RefusalKind::NotFound
        | RefusalKind::AlreadyExists
        | RefusalKind::FailedPrecondition => format!("refused: {}", refusal.message),
    }
}

/// Writes one line to the audit log for each change in a command. `answer` is the result of applying the command, or
/// the reason why that result is unknown.
pub(crate) fn write_changes(
    recorder: &Recorder,
    author: &Author,
    events: &[AuditEvent],
    answer: Result<&Applied, String>,
) {
    let outcome = |applied: &Applied| match applied {
        Ok(_) => DONE.to_owned(),
        Err(refusal) => outcome_of(refusal),
    };
    let found_nothing = |number: usize| {
        matches!(&answer, Ok(Ok(Outcome::Group(answers)))
            if matches!(answers.get(number), Some(Err(refusal)) if refusal.kind == RefusalKind::NotFound))
    };
    for (number, event) in events
        .iter()
        .enumerate()
        .filter(|(_, event)| event.operation != LEASE)
    {
        let outcome = match &answer {
            Ok(Ok(Outcome::Group(answers))) => match answers.get(number) {
                Some(Ok(Outcome::Leased { .. })) => continue, // it is sent again
                Some(applied) => outcome(applied),
                None => break, // the others come with the next command
            },
            Ok(applied) => outcome(applied),
            Err(why) => why.clone(),
        };
        // Before a copy writes a file, it deletes the destination name in case a link has appeared there. Do not log
        // such a delete if it found nothing.
        let is_guard = |next: &AuditEvent| {
            next.path == event.path && ["put", "finalize", "compose"].contains(&&*next.operation)
        };
        if event.operation == "delete"
            && found_nothing(number)
            && events.get(number + 1).is_some_and(is_guard)
        {
            continue;
        }
        // These operations change no file, so they are logged only if they fail.
        if !["allocate", "stage", "abandon", "require", "pin", "unpin", "lock"]
            .contains(&event.operation.as_str())
            || outcome != DONE
        {
            recorder.write(author, event, &outcome);
        }
    }
}

/// Returns one audit event for each change in a command.
pub(crate) fn events_of(op: &Op, state: &StateReader) -> Vec<AuditEvent> {
    match op {
        Op::User(UserOp { user, change }) => vec![AuditEvent {
            operation: "change_user".to_owned(),
            path: user.clone(),
            to: Some(format!("{change:?}")),
        }],
        Op::Upkeep(UpkeepOp::SignOut(session)) => vec![AuditEvent {
            operation: "sign_out".to_owned(),
            path: session.user.clone(),
            to: None,
        }],
        Op::Upkeep(UpkeepOp::SetSignOnRules(rules)) => vec![AuditEvent {
            operation: "set_sign_on_rules".to_owned(),
            path: Vec::from_iter(rules.providers.iter().map(|it| &*it.name)).join(","),
            to: None,
        }],
        _ => {
            let paths = Paths::of(state);
            let event = |op| event_of(op, |target| paths.path_of(target));
            op.client_ops().iter().map(event).collect()
        }
    }
}

/// Resolves the targets of one command to full paths. All targets share one budget of work and bytes.
struct Paths<'s> {
    state: &'s StateReader,
    directories: RefCell<HashMap<InodeId, Option<String>>>,
    left: Cell<ReadBudget>,
    bytes: Cell<usize>,
}

impl<'s> Paths<'s> {
    /// The limit on the total size of the paths that are resolved from directory inodes, in bytes.
    const MAX_BYTES: usize = 4 << 20;

    fn of(state: &'s StateReader) -> Self {
        Paths {
            state,
            directories: RefCell::default(),
            left: Cell::new(MEDIUM),
            bytes: Cell::new(0),
        }
    }

    /// Returns the full path of a target, which may be given relative to a directory's inode. Once the budget is used
    /// up, the result shows that inode instead of the directory's path.
    fn path_of(&self, target: &Target) -> String {
        if target.directory == InodeId::ROOT || self.bytes.get() > Self::MAX_BYTES {
            return target.to_string();
        }
        let mut directories = self.directories.borrow_mut();
        let directory = directories.entry(target.directory).or_insert_with(|| {
            let found = self.state.read(|view| {
                view.set_budget(self.left.get());
                let path = real_path(view, target.directory, "");
                self.left.set(view.budget());
                path
            });
            found.ok().flatten()
        });
        let Some(directory) = directory else {
            return target.to_string();
        };
        self.bytes.set(self.bytes.get() + directory.len());
        if target.path.is_root() {
            directory.clone()
        } else {
            format!("{directory}{}", target.path)
        }
    }
}

fn event_of(op: &ClientOp, path: impl Fn(&Target) -> String) -> AuditEvent {
    let (operation, about, to) = match op {
        ClientOp::Create { target, .. } => ("create", path(target), None),
        ClientOp::Delete { target, .. } => ("delete", path(target), None),
        ClientOp::DeleteForever { target, .. } => ("delete_forever", path(target), None),
        ClientOp::Rename { from, to, .. } => ("rename", path(from), Some(to)),
        ClientOp::SetAttributes { target, .. } => ("set_attributes", path(target), None),
        ClientOp::SetRules { target, .. } => ("set_rules", path(target), None),
        ClientOp::SetReplicas { target, .. } => ("set_replicas", path(target), None),
        ClientOp::ErasePast { target, .. } => ("delete_forever", path(target), None),
        ClientOp::SetRetention { target, .. } => ("set_rules", path(target), None),
        ClientOp::ForgetChange { target, .. } => ("forget_change", path(target), None),
        ClientOp::Align { target } => ("align", path(target), None),
        ClientOp::Require { target, .. } => ("require", path(target), None),
        ClientOp::Copy { from, to, .. } => ("copy", path(from), Some(to)),
        ClientOp::Restore { from, to } => ("restore", path(from), Some(to)),
        ClientOp::MoveInside { target } => ("move_inside", path(target), None),
        ClientOp::DeleteObject { bucket, key, .. } => {
            ("delete_object", format!("{}/{key}", path(bucket)), None)
        }
        ClientOp::DeleteVersion { bucket, key, id, .. } => (
            "delete_version",
            format!("{}/{key}?versionId={id}", path(bucket)),
            None,
        ),
        ClientOp::ConfigureBucket { bucket, .. } => ("configure_bucket", path(bucket), None),
        ClientOp::ChangeVersion(change) => (
            "change_version",
            format!("{}/{}?versionId={}", path(&change.bucket), change.key, change.id),
            None,
        ),
        ClientOp::CreateSnapshot { name, .. } => ("create_snapshot", name.clone(), None),
        ClientOp::DeleteSnapshot { name } => ("delete_snapshot", name.clone(), None),
        ClientOp::Allocate { target, .. } => ("allocate", path(target), None),
        ClientOp::Abandon { first, .. } => ("abandon", format!("block {first}"), None),
        ClientOp::Finalize { target, .. } => ("finalize", path(target), None),
        ClientOp::Put { target, .. } => ("put", path(target), None),
        ClientOp::Compose { target, .. } => ("compose", path(target), None),
        ClientOp::Stage { file, .. } => ("stage", path(&file.target), None),
        ClientOp::Write(write) => ("write", path(&write.file.target), None),
        ClientOp::Mount(MountOp::OpenSession) => ("open_session", String::new(), None),
        ClientOp::Mount(MountOp::CloseSession) => ("close_session", String::new(), None),
        ClientOp::Mount(MountOp::CreateUnnamed { target, .. }) => ("create", path(target), None),
        ClientOp::Mount(MountOp::RenameWhiteout { from, to, .. }) => ("rename", path(from), Some(to)),
        ClientOp::Mount(MountOp::Link { file, to }) => ("link", path(&file.target), Some(to)),
        ClientOp::Mount(MountOp::SetInode { file, .. }) => ("set_attributes", path(&file.target), None),
        ClientOp::Mount(MountOp::Lease(_)) => (LEASE, String::new(), None),
        ClientOp::Mount(MountOp::Pin(file)) => ("pin", path(&file.target), None),
        ClientOp::Mount(MountOp::Unpin(inode)) => ("unpin", format!("inode {inode}"), None),
        ClientOp::Mount(MountOp::Lock { file, .. }) => ("lock", path(&file.target), None),
    };
    AuditEvent {
        operation: operation.to_owned(),
        path: about,
        to: to.map(path),
    }
}
