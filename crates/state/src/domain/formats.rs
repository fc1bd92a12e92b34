//! The format gates: from which format of the state each command, field and rule holds.
//!
//! All MetaServers must turn the same log into the same bytes, also while some of them run an older release. So the leader
//! proposes a new command, and apply follows a new rule, only when `Counters::format` has reached the gate. The leader raises that
//! number when every member can read it. `encoding::format_of` finds the gate of a command.
//!
//! Each gate is the first format that has what its comment says. A new rule gets a gate of its own, also if another gate has the
//! same number. **Never change the number of a released gate.** `docs/formats.md` says what else a change needs.

/// The newest format of commands and records. The state uses it as soon as all members can read it
/// ([`RaiseFormat`](crate::domain::command::UpkeepOp::RaiseFormat)).
pub const FORMAT: u32 = 16;

/// The oldest format that this server reads. It writes this one until all members can read a newer one.
pub const OLDEST_FORMAT: u32 = 5;

/// DataServers have a zone.
pub const WITH_ZONES: u32 = 6;
/// DataServers can be drained, put into maintenance and forgotten.
pub const WITH_SERVER_MODES: u32 = 6;

/// Commands and records have the CRC-32C of a file's content.
pub const WITH_CRC32C: u32 = 7;
/// A file can get more or fewer replicas.
pub const WITH_SET_REPLICAS: u32 = 7;
/// A single change can be removed from the history.
pub const WITH_FORGET_CHANGE: u32 = 7;
/// A composed file can have more than 1,024 pieces.
pub const WITH_MANY_PIECES: u32 = 7;

/// The state has users and their rights. Older formats have only the user `admin`.
pub const WITH_USERS: u32 = 8;

/// The MetaServers hold the content of small files until DataServers have it.
pub const WITH_INLINE_CONTENT: u32 = 9;

/// An atomic request can require a version of a file.
pub const WITH_REQUIRE: u32 = 10;

/// The versions of S3 objects stay, and the history records what it has thinned out.
pub const WITH_VERSIONS: u32 = 11;

/// A command has a limit of work, a tree has a limit of depth, and files have a limit of size.
pub const WITH_LIMITS: u32 = 12;
/// A stored answer counts by its size toward the limit of remembered requests.
pub const WITH_REQUESTS_BY_SIZE: u32 = 12;
/// Open writes count for quotas, and a client can abandon them.
pub const WITH_QUOTA_RESERVATIONS: u32 = 12;
/// The leader can expire chosen entries of the history early, when space is short.
pub const WITH_EARLY_EXPIRY: u32 = 12;
/// Each directory counts the quotas below it, and only an administrator deletes or moves a directory with one.
pub const WITH_QUOTA_COUNTS: u32 = 12;
/// Only an administrator changes or copies the attributes that are a bucket's settings.
pub const WITH_GUARDED_SETTINGS: u32 = 12;
/// A caller needs a right to see the directories that a path or a staged write leads through.
pub const WITH_RIGHTS_ON_THE_WAY: u32 = 12;
/// No two users have a key with the same id.
pub const WITH_UNIQUE_KEY_IDS: u32 = 12;
/// The leader can encrypt the secret of a key again.
pub const WITH_RESEALED_KEYS: u32 = 12;
/// An allocation from before a restore or a recovery is not given out again.
pub const WITH_NO_REUSE_ACROSS_EPOCHS: u32 = 12;

/// Mounts have sessions, locks, hard links and special files.
pub const WITH_MOUNTS: u32 = 13;
/// A block can consist of extents of other blocks, and DataServers say whether they assemble such blocks.
pub const WITH_PATCHED_BLOCKS: u32 = 13;
/// A file keeps its inode number and its times when its blocks are rewritten.
pub const WITH_STABLE_INODES: u32 = 13;
/// A new directory counts its subdirectories.
pub const WITH_SUBDIRECTORY_COUNTS: u32 = 13;
/// Lost blocks can get new DataServers, for a repair from a backup.
pub const WITH_PLACE_BLOCKS: u32 = 13;
/// Buckets have object lock, and commands carry the leader's tenure, which measures retention.
pub const WITH_OBJECT_LOCK: u32 = 13;
/// Buckets have policies and ACLs, and a command can come from an anonymous caller.
pub const WITH_BUCKET_POLICIES: u32 = 13;

/// Mounts hold leases on directories.
pub const WITH_LEASES: u32 = 14;

/// Blocks can be erasure-coded.
pub const WITH_SHARDS: u32 = 15;
/// The state records how each server encrypts, and can require encryption.
pub const WITH_ENCRYPTION: u32 = 15;
/// An object that is encrypted with SSE-C is not rewritten for old clients.
pub const WITH_UNREWRITTEN_SSE_C: u32 = 15;
/// The replication factor can be changed for versions, snapshots and the history, too.
pub const WITH_SET_REPLICATION: u32 = 15;
/// New blocks of a file get the replication factor of that file.
pub const WITH_INHERITED_REPLICATION: u32 = 15;
/// Each release that can lead tells DataServers how far its state is, so that they can refuse an older copy.
pub const WITH_POSITIONS: u32 = 15;
/// Files and directories have a creation time.
pub const WITH_CREATION_TIMES: u32 = 15;
/// A mount can create a file without a name (`O_TMPFILE`).
pub const WITH_UNNAMED_FILES: u32 = 15;
/// A rename can leave a whiteout (`RENAME_WHITEOUT`).
pub const WITH_WHITEOUTS: u32 = 15;
/// Each step of a session can name the inode, mode and owner that it expects.
pub const WITH_EXPECTED_STATE: u32 = 15;
/// A write or a change of the owner clears the setuid bit and the capabilities of a file.
pub const WITH_SETUID_CLEARING: u32 = 15;
/// A lock ends when its user loses the right to the file.
pub const WITH_REVOCABLE_LOCKS: u32 = 15;
/// A session survives the renewal of its token.
pub const WITH_RENEWABLE_SESSIONS: u32 = 15;
/// A write lease below a quota books room.
pub const WITH_BOOKINGS: u32 = 15;
/// A user loses a right only after its mounts have committed what they have queued.
pub const WITH_FLUSH_BEFORE_RIGHTS: u32 = 15;
/// The work of a write in place does not grow with the number of earlier writes to the file.
pub const WITH_STEADY_WRITES: u32 = 15;
/// A patched block can have 512 extents.
pub const WITH_WIDE_BLOCKS: u32 = 15;
/// The work to find a version does not grow with the number of versions.
pub const WITH_VERSION_SEEK: u32 = 15;
/// A copy says whether it restores, a restore names its exact version, and a restore follows no link that has replaced a folder.
pub const WITH_SAFE_UNDO: u32 = 15;
/// Operations keep, drop and inherit attributes by the rules in `names::carry`.
pub const WITH_CARRIED_ATTRIBUTES: u32 = 15;
/// The steps of one save in a mount are one version of the file.
pub const WITH_INTERIM_VERSIONS: u32 = 15;
/// A clock that was wrong thins out no history, and makes no default retention longer.
pub const WITH_CLOCK_GUARDS: u32 = 15;
/// A folder in a bucket with object lock can be deleted, and its locked versions stay.
pub const WITH_DELETES_IN_LOCKED_BUCKETS: u32 = 15;
/// Only an administrator deletes or moves a bucket that has objects and a policy or an ACL.
pub const WITH_GUARDED_BUCKETS: u32 = 15;
/// A directory records when it came to its place, so that a move renews `Last-Modified` below it.
pub const WITH_ARRIVAL_STAMPS: u32 = 15;
/// A gateway can limit a command so that no link leads it into a bucket whose policy has a `Deny`.
pub const WITH_KEY_LIMITS: u32 = 15;

/// An allocation can have a scheme, so that its writer stores shards. One that replaces a part of another reserves no room.
pub const WITH_CODED_WRITES: u32 = 16;
/// Mounts take write leases in turns, or only if they are free, and test for the locks of other sessions.
pub const WITH_TURNS: u32 = 16;
/// A quota recalls write leases softly first, so it ends a session only for room that nobody else has.
pub const WITH_SOFT_RECALLS: u32 = 16;
/// A gateway can limit a command to the grants of one session of single sign-on.
pub const WITH_SESSION_LIMITS: u32 = 16;
/// The state records when something was last deleted forever.
pub const WITH_ERASURE_STAMP: u32 = 16;
/// Stamps measure the real time again after a clock was ahead.
pub const WITH_CLOCK_CORRECTIONS: u32 = 16;
/// A directory with content cannot be moved into a bucket that has a default retention.
pub const WITH_RETENTION_ON_MOVES: u32 = 16;
/// A directory records when it was last renamed, so that the S3 ACLs below it end.
pub const WITH_RENAME_STAMPS: u32 = 16;
/// The blocks that an append or another edit writes get the replication factor of their file.
pub const WITH_FACTOR_OF_EDITS: u32 = 16;
/// The leader skips block numbers when a MetaServer moves.
pub const WITH_SKIPPED_BLOCKS: u32 = 16;
