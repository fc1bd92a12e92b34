//! The rule for modes that servers and mounts share.

/// The mode of a file after a process without privileges has written it. Setgid without the group's right to execute is no privilege.
pub fn without_setuid(mode: u32) -> u32 {
    match mode & 0o010 {
        0 => mode & !0o4000,
        _ => mode & !0o6000,
    }
}
