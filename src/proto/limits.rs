//! Limits of changes that servers and clients both know. `docs/reference/limits.md` lists all limits.

/// The maximum number of operations in one request. It also limits the total number of parts in the request's `Compose`
/// operations.
pub const MAX_OPERATIONS: usize = 1000;

/// The maximum depth of directories below the root. No valid path has more components than this.
pub const MAX_DEPTH: u64 = 2048;

/// The maximum number of pieces (ranges of consecutive blocks) in a composed file. It leaves room for the 10,000 parts
/// of an S3 multipart upload.
pub const MAX_PIECES: usize = 10_240;

/// The maximum number of blocks in one allocation. A larger file needs several allocations.
pub const MAX_ALLOCATED_BLOCKS: u64 = 1 << 16;

/// The maximum number of DataServers that an allocation can ask to avoid. Further entries are ignored.
pub const MAX_AVOIDED: usize = 32;

/// The size of the first allocation for content whose size is not known, in bytes. Later ones are at least as large. Such an
/// allocation gets fewer blocks if a quota has less room.
pub const STREAM_PART: u64 = 1 << 30;

/// The number of bytes that a client buffers before it allocates blocks for content of unknown size.
pub const STREAM_START: u64 = STREAM_PART / 64;

/// The maximum number of extents in a patched block while no DataServer is recorded as able to assemble wide blocks.
pub const MAX_EXTENTS: usize = 128;

/// The maximum number of extents in a patched block if a DataServer can assemble wide blocks.
pub const MAX_WIDE_EXTENTS: usize = 512;

/// The maximum number of stored blocks that one patched block may refer to, from state format 15 on. A write that would
/// exceed it is refused, and the writer then merges the smallest stored blocks.
pub const MAX_LAYERS: usize = 64;

/// The maximum number of ranges in one `Write`.
pub const MAX_RANGES: usize = 1024;

/// The maximum number of hard links to one file.
pub const MAX_NAMES: usize = 1024;

/// The maximum size of [`Node::access`](crate::v1::Node::access), in bytes.
pub const MAX_ACCESS_BYTES: usize = 48 << 10;

/// The longest retention period of an object lock, in years. AWS has the same limit.
pub const MAX_RETENTION_YEARS: u32 = 100;

/// The maximum length of a mount's description, in bytes.
pub const MAX_DESCRIPTION: usize = 256;

/// The largest tolerated difference between two clocks, in milliseconds. AWS allows the same skew for signed requests.
pub const MAX_CLOCK_SKEW_MS: i64 = 15 * 60_000;

/// The longest name of a user, in bytes.
pub const MAX_USER_NAME_BYTES: usize = 64;

/// The maximum number of grants per user. Every request of the user has to read them.
pub const MAX_GRANTS: usize = 256;

/// Checks the S3 actions to which a user is limited, by bucket.
///
/// # Errors
/// Fails if there are more than [`MAX_GRANTS`] buckets, or if a bucket's name or its list is malformed.
pub fn check_s3_actions(by_bucket: &std::collections::BTreeMap<String, String>) -> Result<(), String> {
    if by_bucket.len() > MAX_GRANTS {
        return Err(format!("s3_actions can name at most {MAX_GRANTS} buckets"));
    }
    for (bucket, actions) in by_bucket {
        if !crate::objects::object_keys::is_bucket_name(bucket) {
            return Err(format!("s3_actions: {bucket:?} is not the name of a bucket"));
        }
        if actions.len() > 2048 || !actions.chars().all(|c| c.is_ascii_alphabetic() || c == ' ') {
            return Err(format!("s3_actions: {bucket} has no list of actions"));
        }
    }
    Ok(())
}

/// The maximum number of access keys per user.
pub const MAX_KEYS: usize = 16;

/// The maximum number of groups per user.
pub const MAX_GROUPS: usize = 64;

const MAX_KEY_ID_BYTES: usize = 128;

/// Checks that a user name is safe to use in certificates, headers, tokens and logs.
///
/// # Errors
/// Returns a message that states the rules for names. Never change its text, because it becomes part of the hashed
/// state.
pub fn check_user_name(name: &str) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ['.', '_', '-', '@'].contains(&c);
    let fits = (1..=MAX_USER_NAME_BYTES).contains(&name.len()) && !name.starts_with(['.', '-']);
    if fits && name.chars().all(is_plain) {
        Ok(())
    } else {
        Err(format!(
            "the name of a user has 1 to {MAX_USER_NAME_BYTES} letters, digits, and . _ - @, and does not begin with . or -: {name:?}"
        ))
    }
}

/// Checks the label of a key.
///
/// # Errors
/// Returns a message that states the rule.
pub fn check_key_label(label: &str) -> Result<(), String> {
    if label.len() > 100 || label.contains(char::is_control) {
        return Err("the label of a key has at most 100 bytes, and no control characters".to_owned());
    }
    Ok(())
}

/// Checks the id of a key.
///
/// # Errors
/// Fails unless the id consists of 1 to 128 printable ASCII characters. It cannot have the characters that separate the
/// parts of a signature or a token.
pub fn check_key_id(id: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_graphic() && !"/,:=".contains(c);
    if !(1..=MAX_KEY_ID_BYTES).contains(&id.len()) || !id.chars().all(is_allowed) {
        return Err(format!(
            "the id of a key has 1 to {MAX_KEY_ID_BYTES} letters, digits and punctuation marks other than / , : =: {id:?}"
        ));
    }
    Ok(())
}

/// The id prefix of the hidden access keys in whose secrets release 0.6.0 stores people's single sign-on records.
pub const MEMBERSHIP_KEY: &str = "SSR";

/// Returns whether `id` names a hidden key that stores a single sign-on record. After the prefix, such an id has a
/// 20-digit hash of the user name and an 8-digit version.
pub fn is_membership_key(id: &str) -> bool {
    id.strip_prefix(MEMBERSHIP_KEY)
        .is_some_and(|rest| rest.len() == 28 && rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// The maximum number of users in an answer to `FindUsers`.
pub const MAX_FOUND_USERS: usize = 1000;

/// Checks the secret of a key.
///
/// # Errors
/// Fails unless the secret has 8 to 128 bytes, and no control characters.
pub fn check_secret(secret: &str) -> Result<(), String> {
    if !(8..=128).contains(&secret.len()) || secret.contains(char::is_control) {
        return Err("a secret has 8 to 128 printable characters".to_owned());
    }
    Ok(())
}
