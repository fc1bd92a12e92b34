//! The listing of objects that both a directory and a bucket return.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};

/// An object in a listing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Object {
    /// The size of the object in bytes.
    pub size: u64,
    /// The modification time, according to the clock of the backup location.
    pub modified: DateTime<Utc>,
}

/// Objects by their paths.
pub(crate) type Objects = BTreeMap<String, Object>;
