//! The lines of the record: who did what, from where, and with which outcome.

use minfs_daemon::record::{Author, Deed, Recorder};

use crate::domain::command::{Applied, ClientOp, Op, Outcome, Refusal, RefusalKind, UserOp};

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
    for (number, deed) in deeds.iter().enumerate() {
        let outcome = match &answer {
            Ok(Ok(Outcome::Group(answers))) => answers.get(number).map_or(String::new(), outcome),
            Ok(applied) => outcome(applied),
            Err(why) => why.clone(),
        };
        // These change no file.
        if !["allocate", "require"].contains(&deed.operation.as_str()) || outcome != DONE {
            recorder.write(author, deed, &outcome);
        }
    }
}

/// The changes of a command.
pub(super) fn deeds_of(op: &Op) -> Vec<Deed> {
    match op {
        Op::User(UserOp { user, change }) => vec![Deed {
            operation: "change_user".to_owned(),
            path: user.clone(),
            to: Some(format!("{change:?}")),
        }],
        _ => op.client_ops().iter().map(deed_of).collect(),
    }
}

fn deed_of(op: &ClientOp) -> Deed {
    let (operation, path, to) = match op {
        ClientOp::Create { target, .. } => ("create", target.to_string(), None),
        ClientOp::Delete { target, .. } => ("delete", target.to_string(), None),
        ClientOp::DeleteForever { target, .. } => ("delete_forever", target.to_string(), None),
        ClientOp::Rename { from, to, .. } => ("rename", from.to_string(), Some(to)),
        ClientOp::SetAttributes { target, .. } => ("set_attributes", target.to_string(), None),
        ClientOp::SetRules { target, .. } => ("set_rules", target.to_string(), None),
        ClientOp::SetReplicas { target, .. } => ("set_replicas", target.to_string(), None),
        ClientOp::ForgetChange { target, .. } => ("forget_change", target.to_string(), None),
        ClientOp::Require { target, .. } => ("require", target.to_string(), None),
        ClientOp::Copy { from, to, .. } => ("copy", from.to_string(), Some(to)),
        ClientOp::Restore { from, to } => ("restore", from.to_string(), Some(to)),
        ClientOp::CreateSnapshot { name, .. } => ("create_snapshot", name.clone(), None),
        ClientOp::DeleteSnapshot { name } => ("delete_snapshot", name.clone(), None),
        ClientOp::Allocate { target, .. } => ("allocate", target.to_string(), None),
        ClientOp::Finalize { target, .. } => ("finalize", target.to_string(), None),
        ClientOp::Put { target, .. } => ("put", target.to_string(), None),
        ClientOp::Compose { target, .. } => ("compose", target.to_string(), None),
    };
    Deed {
        operation: operation.to_owned(),
        path,
        to: to.map(ToString::to_string),
    }
}
