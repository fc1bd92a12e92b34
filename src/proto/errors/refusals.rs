//! Defines each refusal that programs need to recognize, with its status code, its [`Reason`] and its message template
//! (*wording*).
//!
//! Servers build refusals with the functions in this module, and [`Reason::of`] recovers the reason from a message.
//! That is needed where only a code and a text are available, for example for a refusal that was stored under a
//! request id.
//!
//! **Never change a wording; add a new one instead.** The text of a refusal is part of the hashed state, and released
//! clients match it.
//!
//! The placeholders `{path}` and `{text}` match any text, including text that a user chose. Every other placeholder
//! matches one word. A message is compared only up to the first `{path}` or `{text}`, so a crafted file name cannot
//! make it look like another refusal.

use std::fmt::Display;

pub use tonic::Code;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::transport::metadata;
use crate::v1::{Reason, Refusal};

/// Defines a constructor function for each wording, and the table `WORDINGS` that lists them all.
macro_rules! wordings {
    ($($code:ident { $($reason:ident: $name:ident($($value:ident),*) = $wording:literal;)* })*) => {
        $($(
            #[doc = concat!("`", $wording, "`")]
            pub fn $name($($value: impl Display),*) -> Refusal {
                Refusal {
                    code: Code::$code as u32,
                    message: format!($wording, $($value = $value),*),
                    reason: Reason::$reason.into(),
                }
            }
        )*)*

        const WORDINGS: &[(Code, Reason, &str)] = &[$($((Code::$code, Reason::$reason, $wording),)*)*];
    };
}

wordings! {
    NotFound {
        ParentNotFound: parent_not_found(path) = "parent directory not found: {path}";
        WriteNotOpen: no_staged_write(inode, block, path) =
            "no staged write of inode {inode} begins with block {block}: {path}";
        StaleHandle: unexpected_inode(path) = "the name stands for another file than expected: {path}";
        StaleHandle: written_meanwhile(path) = "somebody else has written the file meanwhile: {path}";
        StaleHandle: lock_revoked(path) = "its lock was taken away with the right to it: {path}";
        StaleHandle: stale_handle(inode, path) = "inode {inode} is gone, last seen at {path}";
    }
    InvalidArgument {
        NameTooLong: path_too_long(path) = "path is longer than 4096 bytes: {path}";
        NameTooLong: name_too_long(path) = "path has a part over 255 bytes: {path}";
        IntoItself: moved_into_itself(path, text) = "a directory cannot be moved into itself: {path} to {text}";
        FileTooLarge: beyond_largest_file(size, most, path) =
            "size {size} is beyond the largest file, {most} bytes: {path}";
    }
    FailedPrecondition {
        NotADirectory: not_a_directory(path) = "not a directory: {path}";
        IsADirectory: is_a_directory(path) = "is a directory: {path}";
        IsADirectory: not_a_file(path) = "not a file: {path}";
        IsADirectory: directory_change_forgotten(path) = "a change of a directory cannot be forgotten: {path}";
        IsADirectory: directory_is_there(path) = "a directory is there: {path}";
        IsADirectory: needs_recursion(path) = "a directory needs -r: {path}";
        NotEmpty: not_empty(path) = "directory not empty: {path}";
        IntoItself: exchanged_into_itself(path) = "a directory cannot be moved into itself: {path}";
        TooManyLinks: too_many_links(path) = "too many symbolic links: {path}";
        QuotaExceeded: quota_exceeded(path, limit, unit) = "quota exceeded: {path} may have {limit} {unit}";
        QuotaExceeded: quota_reserved(path, limit, unit, open) =
            "quota exceeded: {path} may have {limit} {unit}, and unfinished writes have {open}";
        QuotaExceeded: beyond_quota(size, path) = "quota exceeded: there is no room for {size} bytes: {path}";
        ConditionFailed: other_mode(path) = "it has another mode or owner than expected: {path}";
        ConditionFailed: no_attribute(name, path) = "there is no attribute {name}: {path}";
        ConditionFailed: other_version_required(path) = "changed since the required version: {path}";
        ConditionFailed: other_version_written(path) =
            "the file has changed since the version that the write builds on: {path}";
        ConditionFailed: keeps_being_replaced(path) = "other clients keep replacing it: {path}";
        PastExpired: past_expired(horizon, at) = "the past is kept from {horizon} on; {at} is earlier";
        PastExpired: content_expired(path) = "this version has expired early, because space was short: {path}";
        ConditionFailed: held_by_snapshot(path) = "a snapshot has this version: {path}";
        PastExpired: before_cluster(at) = "the moment {at} is before the cluster existed, or before its first file";
        ChangesExpired: changes_expired(after) =
            "changes after {after} are not known any more: list the directory again";
        TooManyPieces: too_many_pieces(most, path) = "a composed file can have at most {most} pieces: {path}";
        FileTooLarge: file_too_large(path) = "a file can have less than 2^63 bytes: {path}";
        AttributesTooLarge: attributes_too_large(most, bytes) =
            "at most {most} extended attributes of {bytes} bytes together are possible";

        // This wording starts with a path, so it is recognized by its leading slash. That works because only the legacy
        // protocol, whose paths are absolute, produces it, and no other wording starts with a slash.
        WriteMismatch: other_inode(path, now, inode) = "{path} is inode {now} now, not {inode}";
        WriteMismatch: staged_for_other_file(block, text, path, directory) =
            "block {block} was staged for {text}, not for {path} in directory {directory}";
        WriteMismatch: beyond_allocation(size, room, path) =
            "size {size} is beyond the {room} bytes allocated: {path}";
        WriteNotOpen: no_open_write(has, size, path) =
            "no write is open, and the file has {has} bytes, not {size}: {path}";
        NeedsRewrite: uneven_blocks(path) =
            "its blocks have different sizes until a DataServer has written it anew: {path}";
        WriteMismatch: not_whole_blocks(path) = "only whole blocks can be shared: {path}";
        WriteMismatch: overwritten_in_place(path) =
            "written blocks never change, so it cannot be overwritten in place: delete it first: {path}";
        WriteMismatch: patched_in_place(path) =
            "a mount has changed it, so it cannot be overwritten in place: delete it first: {path}";
        NeedsRewrite: nobody_assembles(path) =
            "a mount has changed it, and no healthy DataServer assembles such blocks for this client: {path}";
        Fragmented: fragmented(offset, path) = "the block at byte {offset} has too many extents: {path}";

        SessionEnded: session_ended(session) = "session {session} has ended";
        Leased: leased() = "a mount has not given back its lease yet";
        TooManyNames: too_many_names(most, path) = "a file can have at most {most} hard links: {path}";
        NotSupported: link_to_directory(path) = "a directory cannot have hard links: {path}";
        NotSupported: link_with_versioning(path) = "a bucket with versioning cannot have hard links: {path}";
        NotSupported: has_no_content(path) = "only a regular file has content: {path}";

        ObjectLocked: locked(path) = "a retention or a legal hold protects it: {path}";
        ObjectLocked: locked_below(path) = "a retention or a legal hold protects an object in it: {path}";
        ObjectLocked: locked_blocks(block) =
            "the replication factor cannot be lowered: a retention or a legal hold protects a version that has block {block}";
        NeedsCopy: moved_into_retention(path) =
            "the files of this directory would get no default retention, so copy it into the bucket from another place: {path}";
        NeedsCopy: moved_out_of_versioning(path) =
            "only an administrator may move S3 versions out of their bucket, so copy this directory and then delete it: {path}";
        ObjectLocked: retention_stays(path) = "this retention can only be extended: {path}";
        NotSupported: no_object_lock(path) = "the bucket has no object lock: {path}";
        NotSupported: lock_needs_versioning(path) = "object lock needs versioning to be enabled: {path}";

        TooFewDataServers: too_few_healthy(need, have) = "need {need} healthy DataServers, have {have}";
        TooFewDataServers: data_servers_unknown(text) = "the DataServers cannot be read: {text}";
        TooFewDataServers: nobody_takes_blocks() = "no DataServer takes blocks: start the DataServers, and see `minfs cluster`";
        NoSpace: too_few_with_space(need, have, healthy, full) =
            "need {need} healthy DataServers with free space, have {have}: {healthy} are healthy, {full} of them full";
        NoSpace: space_is_held(need, have, healthy, full, text) =
            "need {need} healthy DataServers with free space, have {have}: {healthy} are healthy, {full} of them full; {text}";
        NoSpace: no_room_for_metadata(text) = "the MetaServers have no space: {text}";
        NoSpace: disks_full(text) = "the disks of the DataServers are full: {text}";
        InlineRefused: too_few_for_inline(need, have) = "{need} DataServers must store a block, and {have} can";
        InlineRefused: no_inline_write() = "the MetaServers take no content now: stage it";
        InlineRefused: damaged_inline() = "the content differs from its CRC-32C: it was damaged on its way";
        InlineRefused: too_much_inline() =
            "the MetaServers have too much content that DataServers lack: write to DataServers";
        FormatNotRaised: format_not_raised() =
            "not every MetaServer has a release that knows this command: upgrade the others first, see `minfs node list`";
        FormatNotRaised: versions_not_ready(path) = "the upgrade of the versions of objects is not complete: {path}";

        LimitReached: too_many_open_writes(most, path) = "{most} writes of other sizes are not finalized: {path}";
        LimitReached: too_many_snapshots(most, text) =
            "there are {most} snapshots: delete one before {text} is created";
        LimitReached: too_many_of_user(most, what, text) = "a user can have at most {most} {what}: {text}";
        LimitReached: too_many_sessions(most) = "there can be at most {most} sessions";
        LimitReached: too_many_of_session(most, text) = "a session can have at most {most} {text}";
        LimitReached: no_lease() = "the lease is declined";
        LimitReached: too_deep(most, path) = "a tree can have at most {most} levels of directories: {path}";
        LimitReached: too_much_work() =
            "the change needs too much work for one step: send fewer operations, or use fewer levels, pieces or versions";
        LimitReached: too_many_bytes() = "all files together would have more than 2^63 bytes";
        LimitReached: no_inode_numbers() = "inode numbers are used up";
        LimitReached: no_block_numbers() = "block numbers are used up";
        Other: inherits_rights(user, text) =
            "a new user {user} would inherit the rights of a deleted user. Choose another name, or remove it from: {text}";
        LastAdministrator: last_administrator(user) =
            "{user} is the last user who may administer /: give this right to another one first";
    }
}

impl Reason {
    /// Returns the reason of the refusal with this code and message, or `None` if refusals do not use this status code.
    pub fn of(code: Code, message: &str) -> Option<Self> {
        let general = match code {
            Code::NotFound => Reason::NotFound,
            Code::AlreadyExists => Reason::AlreadyExists,
            Code::InvalidArgument => Reason::InvalidArgument,
            Code::PermissionDenied | Code::Unauthenticated => Reason::PermissionDenied,
            Code::FailedPrecondition => Reason::Other,
            _ => return None,
        };
        let mut wordings = WORDINGS.iter();
        let found = wordings.find(|(of, _, wording)| *of == code && fits(message, wording).is_some());
        Some(found.map_or(general, |(_, reason, _)| *reason))
    }

    /// The reason as one word for scripts and for the trailer [`metadata::REASON`]: `not_a_directory`.
    pub fn word(self) -> String {
        self.as_str_name()
            .trim_start_matches("REASON_")
            .to_ascii_lowercase()
    }
}

/// Builds a hint that lists the snapshots that hold space, for a user whose write failed for lack of space. Returns
/// `None` if `snapshots` is empty.
pub fn held_by(snapshots: &[String]) -> Option<String> {
    /// The maximum length of the list, which is limited because a gRPC status must fit into the HTTP/2 headers.
    const MAX_BYTES: usize = 1000;
    let mut bytes = 0;
    let fits = |name: &&String| {
        bytes += name.len() + 2;
        bytes <= MAX_BYTES
    };
    let named: Vec<_> = snapshots.iter().take_while(fits).map(String::as_str).collect();
    let more = match snapshots.len() - named.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!snapshots.is_empty()).then(|| {
        format!(
            "these snapshots hold the space of deleted or replaced files: {}{more} (`minfs snapshot delete` frees it)",
            named.join(", ")
        )
    })
}

/// Returns `Some` if `message` matches the template `wording` up to its first `{path}` or `{text}`.
fn fits(mut message: &str, mut wording: &str) -> Option<()> {
    if wording.starts_with("{path}") {
        return message.starts_with('/').then_some(());
    }
    while let Some((fixed, rest)) = wording.split_once('{') {
        message = message.strip_prefix(fixed)?;
        let (placeholder, rest) = rest.split_once('}')?;
        if matches!(placeholder, "path" | "text") {
            return Some(());
        }
        // A word ends at a space, or at the punctuation that follows it in the wording.
        let end = rest.chars().next().unwrap_or(' ');
        message = message.trim_start_matches(|c| c != ' ' && c != end);
        wording = rest;
    }
    (message == wording).then_some(())
}

impl Refusal {
    /// Creates a refusal, and derives its reason from `code` and `message`.
    pub fn new(code: Code, message: String) -> Self {
        Refusal {
            code: code as u32,
            reason: Reason::of(code, &message).unwrap_or_default().into(),
            message,
        }
    }

    /// The status code.
    pub fn status_code(&self) -> Code {
        i32::try_from(self.code).map_or(Code::Unknown, Code::from_i32)
    }
}

impl From<Refusal> for Status {
    /// The status of a call that is refused as a whole. The reason is in its trailer [`metadata::REASON`].
    fn from(refusal: Refusal) -> Self {
        let code = refusal.status_code();
        let reason = refusal.reason();
        let mut status = Status::new(code, refusal.message);
        if reason != Reason::Unspecified
            && let Ok(word) = MetadataValue::try_from(reason.word())
        {
            status.metadata_mut().insert(metadata::REASON, word);
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The wording with `word` for each word and `anything` for the other placeholders.
    fn filled(wording: &str, word: &str, anything: &str) -> String {
        let value = |placeholder| match placeholder {
            "path" if wording.starts_with("{path}") => format!("/{anything}"),
            "path" | "text" => anything.to_owned(),
            _ => word.to_owned(),
        };
        let parts = wording.split(['{', '}']).enumerate();
        parts
            .map(|(index, part)| match index % 2 {
                0 => part.to_owned(),
                _ => value(part),
            })
            .collect()
    }

    #[test]
    fn no_name_makes_one_refusal_pass_for_another() {
        // A path can be any text, even another refusal's message. A user name is always one word.
        let messages = WORDINGS.iter().map(|(_, _, wording)| filled(wording, "7", "a"));
        let messages: Vec<String> = messages.collect();
        let words = messages
            .iter()
            .filter_map(|message| message.split([' ', '/']).next());
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        for (code, reason, wording) in WORDINGS {
            let paths = messages.iter().map(|path| filled(wording, "7", path));
            for message in paths.chain(words.iter().map(|word| filled(wording, word, ""))) {
                assert_eq!(Reason::of(*code, &message), Some(*reason), "{message}");
            }
        }
        for path in &messages {
            let message = format!("not found: {path}");
            assert_eq!(Reason::of(Code::NotFound, &message), Some(Reason::NotFound));
        }
    }

    #[test]
    fn a_message_keeps_its_reason_when_its_path_is_cut_off() {
        let reason = Reason::of(Code::FailedPrecondition, "quota exceeded: /aaa… (4000 bytes)");
        assert_eq!(reason, Some(Reason::QuotaExceeded));
    }

    #[test]
    fn an_unknown_wording_has_the_reason_of_its_code() {
        let message = "need 3 new things";
        assert_eq!(Reason::of(Code::FailedPrecondition, message), Some(Reason::Other));
        assert_eq!(
            Reason::of(Code::AlreadyExists, message),
            Some(Reason::AlreadyExists)
        );
        assert_eq!(Reason::of(Code::Unavailable, "not a directory: /a"), None);
    }

    #[test]
    fn a_status_has_the_reason_in_a_trailer() {
        let status = Status::from(past_expired(
            "2026-01-02T03:04:05.000Z",
            "2025-01-02T03:04:05.000Z",
        ));
        assert_eq!(status.metadata().get(metadata::REASON).unwrap(), "past_expired");
        assert_eq!(
            Reason::of(status.code(), status.message()),
            Some(Reason::PastExpired)
        );
        let unavailable = Status::from(Refusal::new(Code::Unavailable, "no leader".to_owned()));
        assert!(unavailable.metadata().is_empty());
    }
}
