//! The operations that read, write, copy, rename and delete objects.

pub(crate) mod content;
pub(crate) mod copy;
pub(crate) mod delete;
pub(crate) mod multipart;
pub(crate) mod properties;
pub(crate) mod read;
pub(crate) mod rename;
pub(crate) mod write;
