//! The rules for permission bits that servers, mounts and file copies share.

/// The extended attribute with a file's POSIX ACL.
pub const ACCESS_ACL: &str = "system.posix_acl_access";

/// The extended attribute with the Linux capabilities of an executable. It is removed when the file's content changes.
pub const CAPABILITY: &str = "security.capability";

/// Returns the mode for a copy that does not get its source's POSIX ACL, narrowed so that nobody gains access.
///
/// Copying `mode` unchanged would be unsafe for two reasons. With an ACL, the group bits are only a mask. And an ACL
/// entry may give a named user or group fewer rights than the group or other bits would.
pub fn without_acl(mode: u32, acl: &[u8]) -> u32 {
    // After a 4-byte version, the ACL has entries of eight bytes. Byte 0 of an entry is its tag, and byte 2 its
    // permissions.
    let (entries, _) = acl.get(4..).unwrap_or_default().as_chunks::<8>();
    entries.iter().fold(mode, |narrowed, entry| {
        let denied = !(u32::from(entry[2]) & mode >> 3) & 7;
        match entry[0] {
            // The three tags are a named user, the owning group and a named group.
            0x02 => narrowed & !(denied << 3 | denied),
            0x04 => narrowed & !(denied << 3),
            0x08 => narrowed & !denied,
            _ => narrowed,
        }
    })
}

/// Returns the mode for a copy, without an ACL, of a cluster file that has these `extended` attributes. See
/// [`without_acl`].
pub fn plain_mode<'a>(mode: u32, extended: impl IntoIterator<Item = (&'a String, &'a Vec<u8>)>) -> u32 {
    let acl = extended.into_iter().find(|(name, _)| *name == ACCESS_ACL);
    acl.map_or(mode, |(_, acl)| without_acl(mode, acl))
}

/// Returns the mode that a file has after an unprivileged process writes to it: setuid and setgid are cleared. Setgid
/// is kept if the group may not execute the file, because it then grants no privilege.
pub fn without_setuid(mode: u32) -> u32 {
    match mode & 0o010 {
        0 => mode & !0o4000,
        _ => mode & !0o6000,
    }
}
