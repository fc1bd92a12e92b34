//! The lines of the record: who did what, from where, and with which outcome.

use minfs_daemon::record::{Author, Deed, Recorder};
use minfs_proto::ids::InodeId;

use crate::domain::access::real_path;
use crate::domain::command::{Applied, ClientOp, Op, Outcome, Refusal, RefusalKind, Target, UserOp};
use crate::storage::StateReader;

/// Who did what.
#[derive(Clone, Debug)]
pub(super) struct Trace {
    pub author: Author,
    pub deed: Deed,
}

/// The outcome of what succeeded.
pub(super) const DONE: &str = "done";

/// The outcome of what was refused.
pub(super) fn outcome_of(refusal: &Refusal) -> String {
    match refusal.kind {
        RefusalKind::PermissionDenied => format!("permission denied: {}", refusal.message),
        RefusalKind::InvalidArgument
        | RefusalKind::NotFound
        | RefusalKind::AlreadyExists
        | RefusalKind::FailedPrecondition => format!("refused: {}", refusal.message),
    }
}

/// Writes a line for each change of a request. `answer`: what applying it gave, or why it is not known.
pub(super) fn write_changes(
    recorder: &Recorder,
    author: &Author,
    deeds: &[Deed],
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
    for (number, deed) in deeds.iter().enumerate() {
        let outcome = match &answer {
            Ok(Ok(Outcome::Group(answers))) => match answers.get(number) {
                Some(applied) => outcome(applied),
                None => break, // the others come with the next command
            },
            Ok(applied) => outcome(applied),
            Err(why) => why.clone(),
        };
        // A copy deletes the name of each new file first, in case that a link has appeared there.
        let is_guard = |next: &Deed| {
            next.path == deed.path && ["put", "finalize", "compose"].contains(&&*next.operation)
        };
        if deed.operation == "delete" && found_nothing(number) && deeds.get(number + 1).is_some_and(is_guard)
        {
            continue;
        }
        // These change no file.
        if !["allocate", "abandon", "require"].contains(&deed.operation.as_str()) || outcome != DONE {
            recorder.write(author, deed, &outcome);
        }
    }
}

/// The changes of a command.
pub(super) fn deeds_of(op: &Op, state: &StateReader) -> Vec<Deed> {
    match op {
        Op::User(UserOp { user, change }) => vec![Deed {
            operation: "change_user".to_owned(),
            path: user.clone(),
            to: Some(format!("{change:?}")),
        }],
        _ => op
            .client_ops()
            .iter()
            .map(|op| deed_of(op, |target| path_of(state, target)))
            .collect(),
    }
}

/// The path of a target, also if it begins at the inode of a directory.
fn path_of(state: &StateReader, target: &Target) -> String {
    if target.directory == InodeId::ROOT {
        return target.to_string();
    }
    let below = &target.path.as_str()[1..];
    let path = state.read(|view| real_path(view, target.directory, below));
    path.ok().flatten().unwrap_or_else(|| target.to_string())
}

fn deed_of(op: &ClientOp, path: impl Fn(&Target) -> String) -> Deed {
    let (operation, about, to) = match op {
        ClientOp::Create { target, .. } => ("create", path(target), None),
        ClientOp::Delete { target, .. } => ("delete", path(target), None),
        ClientOp::DeleteForever { target, .. } => ("delete_forever", path(target), None),
        ClientOp::Rename { from, to, .. } => ("rename", path(from), Some(to)),
        ClientOp::SetAttributes { target, .. } => ("set_attributes", path(target), None),
        ClientOp::SetRules { target, .. } => ("set_rules", path(target), None),
        ClientOp::SetReplicas { target, .. } => ("set_replicas", path(target), None),
        ClientOp::ForgetChange { target, .. } => ("forget_change", path(target), None),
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
        ClientOp::CreateSnapshot { name, .. } => ("create_snapshot", name.clone(), None),
        ClientOp::DeleteSnapshot { name } => ("delete_snapshot", name.clone(), None),
        ClientOp::Allocate { target, .. } => ("allocate", path(target), None),
        ClientOp::Abandon { first, .. } => ("abandon", format!("block {first}"), None),
        ClientOp::Finalize { target, .. } => ("finalize", path(target), None),
        ClientOp::Put { target, .. } => ("put", path(target), None),
        ClientOp::Compose { target, .. } => ("compose", path(target), None),
    };
    Deed {
        operation: operation.to_owned(),
        path: about,
        to: to.map(path),
    }
}
