//! The causes of failures on which a client acts, and which no [`Reason`](crate::v1::Reason) tells apart.
//!
//! For example, a full disk and a busy server both give `RESOURCE_EXHAUSTED`, but only the second is worth a retry. A server
//! names the cause in the trailer [`metadata::CAUSE`] with [`FailureKind::mark`], and a client reads it with [`FailureKind::of`].
//!
//! Invariant: [`FailureKind::of_text`] and [`Reason::of`](crate::v1::Reason::of) are the only functions that read the text of a
//! server's error.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::transport::metadata;

/// Why a call has failed, where its status code does not say enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind<'a> {
    /// A DataServer has no room for the block.
    DiskFull,
    /// The MetaServers have no room for the change.
    MetadataFull,
    /// The MetaServer's state is older than a state that the calling DataServer has already seen.
    OutdatedState,
    /// The token of the call has expired.
    TokenExpired,
    /// A patched block of the file consists of too many extents.
    Fragmented {
        /// The offset of the block in the file.
        offset: u64,
    },
    /// Another DataServer already uses the calling DataServer's id.
    IdInUse {
        /// The id that both DataServers claim.
        id: &'a str,
        /// The address of the other DataServer.
        holder: &'a str,
    },
}

/// The causes that a server sends in a trailer, with their names on the wire. The other causes belong to refusals,
/// which are stored and forwarded as only a status code and a fixed message.
const WORDS: [(FailureKind<'static>, &str); 3] = [
    (FailureKind::DiskFull, "disk_full"),
    (FailureKind::MetadataFull, "metadata_full"),
    (FailureKind::OutdatedState, "outdated_state"),
];

impl<'a> FailureKind<'a> {
    /// Returns the cause in the trailer of `status`. A refusal has no such trailer, so its cause comes from
    /// [`Self::of_text`].
    pub fn of(status: &'a Status) -> Option<Self> {
        match status.metadata().get(metadata::CAUSE) {
            Some(word) => FailureKind::of_word(word.to_str().ok()?),
            None => FailureKind::of_text(status.code(), status.message()),
        }
    }

    /// Parses a name that [`Self::word`] produced. Returns `None` if the name is empty or comes from a later release.
    pub fn of_word(word: &str) -> Option<Self> {
        let found = WORDS.iter().find(|(_, known)| *known == word);
        found.map(|(cause, _)| *cause)
    }

    /// The name of this cause on the wire, if it has one.
    pub fn word(self) -> Option<&'static str> {
        let found = WORDS.iter().find(|(known, _)| *known == self);
        found.map(|(_, word)| *word)
    }

    /// Names this cause in the trailer of `status`.
    pub fn mark(self, mut status: Status) -> Status {
        if let Some(word) = self.word() {
            let word = MetadataValue::from_static(word);
            status.metadata_mut().insert(metadata::CAUSE, word);
        }
        status
    }

    /// Derives the cause of a refusal, which is stored and forwarded as only a status code and a message. Matching on
    /// the text is safe, because the messages of refusals never change.
    pub fn of_text(code: Code, message: &'a str) -> Option<Self> {
        match code {
            Code::PermissionDenied | Code::Unauthenticated => {
                let is_expired = message.starts_with("the token of ") && message.ends_with(" has expired");
                is_expired.then_some(FailureKind::TokenExpired)
            }
            Code::FailedPrecondition => {
                let between = |before: &str, after: &str| message.strip_prefix(before)?.split_once(after);
                if let Some((offset, _)) = between("the block at byte ", " ") {
                    return offset
                        .parse()
                        .ok()
                        .map(|offset| FailureKind::Fragmented { offset });
                }
                let (id, rest) = between("two DataServers claim the id ", ", at ")
                    .or_else(|| between("DataServer ", " was last at "))?;
                rest.split(' ')
                    .next()
                    .map(|holder| FailureKind::IdInUse { id, holder })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::blocks;
    use crate::data::heartbeat::{id_awaited, id_conflict};
    use crate::errors::refusals;

    #[test]
    fn a_marked_status_has_its_cause_whatever_its_text_says() {
        for (cause, _) in WORDS {
            for text in ["", "the disk is nearly full", "(database.map_size)"] {
                let status = cause.mark(Status::resource_exhausted(text));
                assert_eq!(FailureKind::of(&status), Some(cause));
                assert_eq!(
                    FailureKind::of_word(&blocks::WriteResult::from(status).cause),
                    Some(cause)
                );
            }
        }
        let mut later = Status::resource_exhausted("the disk is nearly full");
        let word = MetadataValue::from_static("of_a_later_release");
        later.metadata_mut().insert(metadata::CAUSE, word);
        assert_eq!(FailureKind::of(&later), None);
    }

    #[test]
    fn only_the_texts_of_refusals_have_causes() {
        let in_use = Some(FailureKind::IdInUse {
            id: "d",
            holder: "a:1",
        });
        for (status, cause) in [
            (Status::resource_exhausted("the disk is nearly full"), None),
            (
                Status::failed_precondition(id_conflict("d", "a:1", "b:1")),
                in_use,
            ),
            (Status::failed_precondition(id_awaited("d", "a:1", "b:1")), in_use),
            (
                Status::permission_denied("the token of anna has expired"),
                Some(FailureKind::TokenExpired),
            ),
            (
                refusals::fragmented(4096, "/12 34").into(),
                Some(FailureKind::Fragmented { offset: 4096 }),
            ),
        ] {
            assert_eq!(FailureKind::of(&status), cause, "{status}");
        }
    }

    #[test]
    fn no_name_of_a_file_passes_for_a_cause() {
        for status in [
            Status::permission_denied("anna has no right to write /the token of anna has expired"),
            refusals::not_empty("the block at byte 7 has too many extents").into(),
        ] {
            assert_eq!(FailureKind::of(&status), None, "{status}");
        }
    }
}
