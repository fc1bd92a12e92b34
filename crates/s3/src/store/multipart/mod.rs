//! Multipart uploads.

pub(crate) mod complete;
pub(crate) mod copy_part;
pub(crate) mod uploads;
