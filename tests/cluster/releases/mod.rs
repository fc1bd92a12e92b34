//! Data and programs of earlier releases.

pub(crate) mod compatibility;
pub(crate) mod golden_data;
pub(crate) mod released_formats;
pub(crate) mod released_servers;
pub(crate) mod upgrade;
