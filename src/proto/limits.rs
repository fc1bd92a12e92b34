//! Limits of changes that servers and clients both know. `docs/reference/limits.md` lists all limits.

/// The most operations of one request, and the most parts of all files that it composes.
pub const MAX_OPERATIONS: usize = 1000;

/// The most levels of directories below the root. No path has more names.
pub const MAX_DEPTH: u64 = 2048;

/// The most pieces of a composed file. An upload with S3 can have 10,000 parts.
pub const MAX_PIECES: usize = 10_240;

/// The most blocks of one allocation. A larger file needs several.
pub const MAX_ALLOCATED_BLOCKS: u64 = 1 << 16;

/// The most DataServers that an allocation can ask to avoid. Further ones are ignored.
pub const MAX_AVOIDED: usize = 32;

/// The size of the first allocation for content whose size is not known, in bytes. Later ones are at least as large. Such an
/// allocation gets fewer blocks if a quota has less room.
pub const STREAM_PART: u64 = 1 << 30;

/// A client reads so many bytes of content whose size is not known before it allocates.
pub const STREAM_START: u64 = STREAM_PART / 64;

/// The most extents of a patched block that a DataServer of the release 0.4.0 assembles.
pub const MAX_EXTENTS: usize = 128;

/// The most extents of a patched block, if a later DataServer is there to assemble it.
pub const MAX_WIDE_EXTENTS: usize = 512;

/// From state format 15 on, a write is refused if its block keeps bytes of more stored blocks. The writer merges the small ones.
pub const MAX_LAYERS: usize = 64;

/// The most ranges of one `Write`.
pub const MAX_RANGES: usize = 1024;

/// The most hard links of a file.
pub const MAX_NAMES: usize = 1024;

/// The most bytes of [`Node::access`](crate::v1::Node::access).
pub const MAX_ACCESS_BYTES: usize = 48 << 10;

/// The longest retention, as in AWS.
pub const MAX_RETENTION_YEARS: u32 = 100;

/// The most bytes of the description of a mount.
pub const MAX_DESCRIPTION: usize = 256;

/// Two clocks that differ by more are not both right. AWS allows signed requests the same.
pub const MAX_CLOCK_SKEW_MS: i64 = 15 * 60_000;

/// The longest name of a user, in bytes.
pub const MAX_USER_NAME_BYTES: usize = 64;

/// The most grants of one user. Every request of the user reads them.
pub const MAX_GRANTS: usize = 256;

/// The most keys of one user.
pub const MAX_KEYS: usize = 16;

/// The most groups of one user.
pub const MAX_GROUPS: usize = 64;

const MAX_KEY_ID_BYTES: usize = 128;

/// Checks the name of a user. Names stand in certificates, headers, tokens and logs.
///
/// # Errors
/// The text is part of the hashed state: never change it.
pub fn check_user_name(name: &str) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ['.', '_', '-', '@'].contains(&c);
    let fits = (1..=MAX_USER_NAME_BYTES).contains(&name.len()) && !name.starts_with(['.', '-']);
    match fits && name.chars().all(is_plain) {
        true => Ok(()),
        false => Err(format!(
            "the name of a user has 1 to {MAX_USER_NAME_BYTES} letters, digits, and . _ - @, and does not begin with . or -: {name:?}"
        )),
    }
}

/// Checks the id of a key.
///
/// # Errors
/// The message says what is allowed.
pub fn check_key_id(id: &str) -> Result<(), String> {
    match (1..=MAX_KEY_ID_BYTES).contains(&id.len()) && id.chars().all(|c| c.is_ascii_alphanumeric()) {
        true => Ok(()),
        false => Err(format!(
            "the id of a key has 1 to {MAX_KEY_ID_BYTES} letters and digits: {id:?}"
        )),
    }
}

/// How the id of a hidden key begins whose secret is the record of a person of single sign-on.
pub const MEMBERSHIP_KEY: &str = "SSR";

/// Whether this is the id of such a key. It goes on with a hash of the user's name in 20 digits, and a version in 8.
pub fn is_membership_key(id: &str) -> bool {
    id.strip_prefix(MEMBERSHIP_KEY)
        .is_some_and(|rest| rest.len() == 28 && rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// The most bytes of such a record.
pub const MAX_MEMBERSHIP_BYTES: usize = 128 << 10;

/// Checks the secret of a key.
///
/// # Errors
/// The message says what is allowed.
pub fn check_secret(secret: &str) -> Result<(), String> {
    match (32..=128).contains(&secret.len()) && secret.bytes().all(|c| c.is_ascii_graphic()) {
        true => Ok(()),
        false => Err("a secret has 32 to 128 printable characters".to_owned()),
    }
}
