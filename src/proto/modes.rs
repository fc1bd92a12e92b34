//! The rules for modes that servers, mounts and copies share.

/// The extended attribute with a file's POSIX ACL.
pub const ACCESS_ACL: &str = "system.posix_acl_access";

/// The extended attribute with the capabilities of a program. They end with its content.
pub const CAPABILITY: &str = "security.capability";

/// The mode for a copy that lacks the POSIX ACL of its source. Nobody gains a right by it: the group bits of `mode` are only a mask,
/// and a named entry may allow less than the class that its user falls into then.
pub fn without_acl(mode: u32, acl: &[u8]) -> u32 {
    // Entries of eight bytes behind a version: the tag, and at the third byte the permissions.
    let (entries, _) = acl.get(4..).unwrap_or_default().as_chunks::<8>();
    entries.iter().fold(mode, |narrowed, entry| {
        let denied = !(u32::from(entry[2]) & mode >> 3) & 7;
        match entry[0] {
            // A named user, the owning group, a named group.
            0x02 => narrowed & !(denied << 3 | denied),
            0x04 => narrowed & !(denied << 3),
            0x08 => narrowed & !denied,
            _ => narrowed,
        }
    })
}

/// The same for a file of the cluster with these extended attributes.
pub fn plain_mode<'a>(mode: u32, extended: impl IntoIterator<Item = (&'a String, &'a Vec<u8>)>) -> u32 {
    let acl = extended.into_iter().find(|(name, _)| *name == ACCESS_ACL);
    acl.map_or(mode, |(_, acl)| without_acl(mode, acl))
}

/// The mode of a file after a process without privileges has written it. Setgid without the group's right to execute is no privilege.
pub fn without_setuid(mode: u32) -> u32 {
    match mode & 0o010 {
        0 => mode & !0o4000,
        _ => mode & !0o6000,
    }
}
