//! Reads files and paths as people save and type them. Clients and servers use it alike.
//!
//! - [`text_file`]: a small text file in any usual encoding, such as a token or a password
//! - [`pem`]: certificates, keys and revocation lists
//! - [`home`]: `~` in a path that no shell has expanded

pub mod home;
pub mod pem;
pub mod text_file;
