//! The format gates: constants that give the first format version in which each command, field or rule applies.
//!
//! All MetaServers must turn the same log into the same bytes, whichever release has written that log. So `apply`
//! follows a new rule only after `Counters::format` has reached the rule's gate. The gates up to [`BASE_FORMAT`] serve
//! only the replay of old logs and the reading of old states, because no command is proposed in an older format. A gate
//! above it also holds back the new commands during a rolling upgrade: see `encoding::format_of`.
//!
//! The comment of each gate describes the behavior from that format on. A new rule gets its own gate, even if another
//! gate has the same number. **Never change the number of a released gate.** `docs/formats.md` lists what else a format
//! change needs.

/// The newest format of commands and records. The state uses it as soon as all members can read it
/// ([`RaiseFormat`](crate::domain::command::UpkeepOp::RaiseFormat)).
pub const FORMAT: u32 = 18;

/// The oldest format in which a cluster accepts changes. It is the format of [`BASE_RELEASE`]. The leader raises an
/// older state before it proposes any other command.
pub const BASE_FORMAT: u32 = 17;

/// The oldest release whose MetaServers can run in one cluster with this release.
pub const BASE_RELEASE: &str = "0.7.0";

/// The oldest format that this server reads. A blank state has this format, because a new member may have to replay a
/// log that began in it.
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

/// Noncurrent versions of S3 objects do not expire, and the history records where short-lived versions were thinned
/// out.
pub const WITH_VERSIONS: u32 = 11;

/// The work of a command, the depth of the tree and the size of a file are limited.
pub const WITH_LIMITS: u32 = 12;
/// A stored answer counts by its size toward the limit of remembered requests.
pub const WITH_REQUESTS_BY_SIZE: u32 = 12;
/// Open writes count against quotas, and a client can abandon them.
pub const WITH_QUOTA_RESERVATIONS: u32 = 12;
/// The leader can expire chosen entries of the history early, when space is short.
pub const WITH_EARLY_EXPIRY: u32 = 12;
/// Each directory counts the quotas below it, and only an administrator may delete or move a directory that has or
/// contains a quota.
pub const WITH_QUOTA_COUNTS: u32 = 12;
/// Only an administrator changes or copies the attributes that are a bucket's settings.
pub const WITH_GUARDED_SETTINGS: u32 = 12;
/// A caller needs a right to see the directories that a path or a staged write leads through.
pub const WITH_RIGHTS_ON_THE_WAY: u32 = 12;
/// No two users have a key with the same id.
pub const WITH_UNIQUE_KEY_IDS: u32 = 12;
/// The leader can re-encrypt the secret of an access key with the cluster's current secret.
pub const WITH_RESEALED_KEYS: u32 = 12;
/// An allocation from before a restore or a recovery is not given out again.
pub const WITH_NO_REUSE_ACROSS_EPOCHS: u32 = 12;

/// Mounts have sessions, locks, hard links and special files.
pub const WITH_MOUNTS: u32 = 13;
/// A block can consist of extents (byte ranges) of other blocks, and DataServers report whether they can assemble such
/// blocks for old clients.
pub const WITH_PATCHED_BLOCKS: u32 = 13;
/// A file keeps its inode number and its times when its blocks are rewritten.
pub const WITH_STABLE_INODES: u32 = 13;
/// A new directory counts its subdirectories.
pub const WITH_SUBDIRECTORY_COUNTS: u32 = 13;
/// Lost blocks can get new DataServers, for a repair from a backup.
pub const WITH_PLACE_BLOCKS: u32 = 13;
/// Buckets can have S3 object lock. Commands carry the time for which their leader has been leader (its tenure), which
/// advances the clock for retention periods.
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
/// Every possible leader tells the DataServers how far its state has advanced, so that they can reject a MetaServer
/// that runs on an older copy of the state.
pub const WITH_POSITIONS: u32 = 15;
/// Files and directories have a creation time.
pub const WITH_CREATION_TIMES: u32 = 15;
/// A mount can create a file without a name (`O_TMPFILE`).
pub const WITH_UNNAMED_FILES: u32 = 15;
/// A rename can leave a whiteout (`RENAME_WHITEOUT`).
pub const WITH_WHITEOUTS: u32 = 15;
/// Each change from a mount can specify, as a precondition, the inode, mode and owner that the entry must have.
pub const WITH_EXPECTED_STATE: u32 = 15;
/// A write or a change of the owner clears the setuid bit and the capabilities of a file.
pub const WITH_SETUID_CLEARING: u32 = 15;
/// A lock ends when its user loses the right to the file.
pub const WITH_REVOCABLE_LOCKS: u32 = 15;
/// A session survives the renewal of its token.
pub const WITH_RENEWABLE_SESSIONS: u32 = 15;
/// A write lease below a quota books a share of that quota for the mount's queued changes.
pub const WITH_BOOKINGS: u32 = 15;
/// A user loses a right only after that user's mounts have committed their queued changes.
pub const WITH_FLUSH_BEFORE_RIGHTS: u32 = 15;
/// The work of a write in place does not grow with the number of earlier writes to the file.
pub const WITH_STEADY_WRITES: u32 = 15;
/// A patched block can have 512 extents.
pub const WITH_WIDE_BLOCKS: u32 = 15;
/// The work to find a version does not grow with the number of versions.
pub const WITH_VERSION_SEEK: u32 = 15;
/// A copy command states whether it is a restore, and a restore specifies its exact version. A restore does not follow
/// a symbolic link that has replaced a deleted folder.
pub const WITH_SAFE_UNDO: u32 = 15;
/// Operations keep, drop and inherit attributes by the rules in `names::carry`.
pub const WITH_CARRIED_ATTRIBUTES: u32 = 15;
/// All writes and attribute changes with which a program saves a file in a mount count as one version of that file.
pub const WITH_INTERIM_VERSIONS: u32 = 15;
/// A wrong clock cannot cause history to be thinned out, and cannot lengthen a bucket's default retention.
pub const WITH_CLOCK_GUARDS: u32 = 15;
/// A folder in a bucket with object lock can be deleted, and its locked versions stay.
pub const WITH_DELETES_IN_LOCKED_BUCKETS: u32 = 15;
/// Only an administrator deletes or moves a bucket that has objects and a policy or an ACL.
pub const WITH_GUARDED_BUCKETS: u32 = 15;
/// A directory records when it was moved or restored to its path, so that the S3 objects below it get a new
/// `Last-Modified` time.
pub const WITH_ARRIVAL_STAMPS: u32 = 15;
/// An S3 gateway can forbid a command to follow a link into a bucket whose policy contains a `Deny`.
pub const WITH_KEY_LIMITS: u32 = 15;

/// An allocation can be erasure-coded from the start, so that the client writes shards. An allocation that replaces a
/// part of another allocation reserves no additional quota.
pub const WITH_CODED_WRITES: u32 = 16;
/// A mount can wait for its turn to get a write lease, or ask for the lease only if it is free. It can also test for
/// the file locks of other sessions only.
pub const WITH_TURNS: u32 = 16;
/// When a quota runs short, write leases first get a soft recall, which revokes nothing. So an unresponsive mount loses
/// its session only if a change really needs the room that the mount has booked.
pub const WITH_SOFT_RECALLS: u32 = 16;
/// A gateway can limit a command to the grants of one session of single sign-on.
pub const WITH_SESSION_LIMITS: u32 = 16;
/// The state records when something was last deleted forever.
pub const WITH_ERASURE_STAMP: u32 = 16;
/// After a leader's clock was ahead, the state records corrections that map later stamps to the real time.
pub const WITH_CLOCK_CORRECTIONS: u32 = 16;
/// A directory with content cannot be moved into a bucket that has a default retention.
pub const WITH_RETENTION_ON_MOVES: u32 = 16;
/// A directory records when it was last renamed, which invalidates the S3 ACLs that were set below it earlier.
pub const WITH_RENAME_STAMPS: u32 = 16;
/// The blocks that an append or another edit writes get the replication factor of their file.
pub const WITH_FACTOR_OF_EDITS: u32 = 16;
/// The leader skips block numbers when a MetaServer moves.
pub const WITH_SKIPPED_BLOCKS: u32 = 16;

/// The state records the writer's checksum of each stored block, and inline content must match its checksum.
pub const WITH_BLOCK_CHECKSUMS: u32 = 17;
/// An entry records the user who last created, wrote or renamed it.
pub const WITH_AUTHORS: u32 = 17;
/// An entry also records its author if the caller needed no credentials, and has only given a name.
pub const WITH_NAMED_AUTHORS: u32 = 18;
/// Neither an empty version of a file nor the synced part of a save thins out the content before it, and the history
/// records that a mount has removed a directory.
pub const WITH_UNDO_OF_STEPS: u32 = 17;
/// A write can require that nobody else has saved its file meanwhile.
pub const WITH_GUARDED_SAVES: u32 = 17;
/// An access key has a label, and the time of its last use.
pub const WITH_KEY_LABELS: u32 = 17;
/// A version or a delete marker can record its id and its time at another S3 server.
pub const WITH_IMPORTS: u32 = minfs_proto::objects::imported::FORMAT;
/// A user can be limited to some S3 actions in a bucket. An S3 gateway then follows no link into that bucket for her.
pub const WITH_LIMITED_ACTIONS: u32 = 17;
/// The id of an access key can have punctuation marks.
pub const WITH_PUNCTUATED_KEY_IDS: u32 = 17;
/// A multipart object is not rewritten. The operation `Align` makes it readable for old clients. Neither
/// changes the mtime of the directory.
pub const WITH_ALIGNMENT: u32 = 17;
/// Users are found through indexes, and the keys of single sign-on do not count toward a user's limit.
pub const WITH_USER_INDEXES: u32 = 17;
/// The state has the rules, the people and the sign-ins of single sign-on, and computes people's rights from them.
pub const WITH_SIGN_ON: u32 = 17;
/// A user can have the right to follow the cluster with a backup, and a backup recalls write leases softly.
pub const WITH_FOLLOWERS: u32 = 17;

/// Only a bucket's administrator can approve the public ACL of an object, and the state records which directories are new
/// enough to require that.
pub const WITH_APPROVED_ACLS: u32 = 18;

/// A `Deny` in a bucket policy and a user's `s3_actions` also bind requests that are no S3 requests. The state lists the
/// directories that have access settings.
pub const WITH_DENIALS: u32 = 18;

/// A person of single sign-on can be revoked by a former name, by her subject, or before her first sign-in. Her keys of
/// release 0.6.0 act as a shared user only after she has signed in as that user.
pub const WITH_FORMER_NAMES: u32 = 18;
/// `keys_last` also ends the credentials of a person that belong to no session.
pub const WITH_LAPSING_TOKENS: u32 = 18;
/// A new user never gets the uid of another user, even of a deleted one, unless the command names it.
pub const WITH_RETIRED_UIDS: u32 = 18;
/// The state records the sessions of the console that were signed out.
pub const WITH_SIGN_OUTS: u32 = 18;

/// The state records each default replication factor under which blocks were erasure-coded.
pub const WITH_CODED_FACTORS: u32 = 18;

/// Sessions queue for a file lock.
pub const WITH_LOCK_QUEUES: u32 = 18;
/// A copy can belong to the user who makes it.
pub const WITH_OWN_COPIES: u32 = 18;
/// A read of a directory's attributes recalls its write lease softly.
pub const WITH_SOFT_STATS: u32 = 18;

/// No save is dropped when it is replaced or deleted. The leader thins out the history later. In a file that stays open,
/// a pause of one second keeps the version before it.
pub const WITH_EVERY_SAVE: u32 = 18;
/// A garbage record says whether its block was inline content.
pub const WITH_INLINE_GARBAGE: u32 = 18;
/// When space is short, the leader can free the content of single history entries.
pub const WITH_SHED_CONTENT: u32 = 18;
/// A single entry can be erased from the history or from a deleted directory. Nothing but an erasure takes content out
/// of a snapshot, and a version that is deleted by its id stays in the history.
pub const WITH_COMPLETE_ERASURE: u32 = 18;
/// A directory can keep its history for a shorter time than the cluster does.
pub const WITH_FOLDER_RETENTION: u32 = 18;

/// Only an administrator moves a directory with objects or versions out of a bucket with versioning.
pub const WITH_GUARDED_VERSIONS: u32 = 18;
