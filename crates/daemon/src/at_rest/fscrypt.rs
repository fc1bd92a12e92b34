//! Wraps the ioctls of fscrypt, the kernel's file system encryption, using the structs of `linux/fscrypt.h`. None of
//! these calls needs privileges.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

/// The master key of a directory.
pub(super) type DirectoryKey = [u8; 64];

/// The name that the kernel derives from a [`DirectoryKey`].
pub(super) type Identifier = [u8; 16];

const SET_POLICY: Opcode = opcode::read::<[u8; 12]>(b'f', 19);
const GET_POLICY: Opcode = opcode::read_write::<[u8; 9]>(b'f', 22);
const ADD_KEY: Opcode = opcode::read_write::<[u8; 80]>(b'f', 23);

/// The kernel's struct `fscrypt_add_key_arg`, followed by the key.
#[repr(C)]
struct AddKey {
    kind: [u32; 2],
    identifier: Identifier,
    padding: [u8; 16],
    size: u32,
    reserved: [u32; 9],
    key: DirectoryKey,
}

/// The kernel's struct `fscrypt_policy_v2`.
#[repr(C)]
#[derive(Default)]
struct Policy {
    modes: [u8; 8],
    identifier: Identifier,
}

/// The kernel's struct `fscrypt_get_policy_ex_arg`.
#[repr(C)]
struct GetPolicy(u64, Policy);

/// Passes `key` to the file system that contains `dir`, and returns the key's identifier. The kernel keeps the key
/// until the file system is unmounted.
pub(super) fn add_key(dir: &Path, key: &DirectoryKey) -> io::Result<Identifier> {
    const BY_IDENTIFIER: u32 = 2;
    let mut argument = AddKey {
        kind: [BY_IDENTIFIER, 0],
        identifier: [0; 16],
        padding: [0; 16],
        size: 64,
        reserved: [0; 9],
        key: *key,
    };
    // SAFETY: `argument` has the layout that this ioctl expects, and ends with the `size` bytes of the key.
    match unsafe { ioctl(File::open(dir)?, Updater::<ADD_KEY, _>::new(&mut argument)) } {
        Ok(()) => Ok(argument.identifier),
        Err(Errno::OPNOTSUPP | Errno::NOTTY | Errno::NOSYS) => Err(super::volume::cannot_encrypt(dir)),
        Err(error) => Err(crate::disk::durable::with_path(dir, &explained(error))),
    }
}

/// Converts an fscrypt error number into a message that names the real cause. The standard messages for these numbers
/// would be misleading.
fn explained(error: Errno) -> io::Error {
    let why = match error {
        Errno::DQUOT => {
            "this account has used up its quota of kernel keys (/proc/key-users): raise kernel.keys.maxkeys and \
             kernel.keys.maxbytes with sysctl"
        }
        Errno::NOKEY => "the kernel has lost the key of this directory, or a directory above it is locked",
        Errno::NOPKG => "the kernel lacks AES-XTS or AES-CTS: load the modules xts and cts",
        Errno::INVAL => "this kernel does not take the policy: fscrypt version 2 needs Linux 5.4",
        Errno::EXIST => "fscrypt encrypts this directory already, with another key",
        Errno::ACCESS => "only the owner of a directory can encrypt it",
        Errno::PERM => {
            "the root directory of a file system cannot be encrypted, and an immutable one neither"
        }
        other => return other.into(),
    };
    io::Error::other(why)
}

/// Sets the encryption policy of the empty directory `dir`, so that everything created in it is encrypted.
pub(super) fn set_policy(dir: &Path, identifier: Identifier) -> io::Result<()> {
    // Version 2; AES-256-XTS for content; AES-256-CTS for names, which are padded to 32 bytes.
    let modes = [2, 1, 4, 3, 0, 0, 0, 0];
    let mut policy = Policy { modes, identifier };
    let dir = File::open(dir)?;
    // SAFETY: the first byte tells the kernel to read a version 2 policy, and `policy` has that layout.
    unsafe { ioctl(&dir, Updater::<SET_POLICY, _>::new(&mut policy)) }.map_err(explained)?;
    dir.sync_all()
}

/// Returns the identifier of the key that encrypts `dir`, or `None` if `dir` is not encrypted.
pub(super) fn key_of(dir: &Path) -> io::Result<Option<Identifier>> {
    let mut argument = GetPolicy(size_of::<Policy>() as u64, Policy::default());
    // SAFETY: the kernel writes at most as many bytes of a policy as the first field says.
    match unsafe { ioctl(File::open(dir)?, Updater::<GET_POLICY, _>::new(&mut argument)) } {
        Ok(()) => Ok(Some(argument.1.identifier)),
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOTTY | Errno::NOSYS) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Whether fscrypt encrypts a file or directory, with whichever key.
pub(super) fn is_encrypted(path: &Path) -> bool {
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::ENCRYPTED))
}
