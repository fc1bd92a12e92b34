//! Reads text files and paths in the various forms in which people save and type them. Clients and servers both use
//! this crate for settings and credentials.
//!
//! - [`text_file`] reads a small text file, such as a token or a password, in any common encoding. Begin here.
//! - [`small_file`] reads the bytes of such a file, and refuses one that is too large.
//! - [`pem`] parses certificates, keys and revocation lists.
//! - [`home`] expands `~` in a path that no shell has expanded.

pub mod home;
pub mod pem;
pub mod small_file;
pub mod text_file;
