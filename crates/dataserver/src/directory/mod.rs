//! Keeps the small files of the data directory. They protect against a wrong cluster, an unmounted disk, and a cloned or
//! outdated directory.

pub(crate) mod blank;
pub(crate) mod copies;
pub(crate) mod identity;
pub(crate) mod meta_servers;
pub(crate) mod offer;
pub(crate) mod owning_cluster;
pub(crate) mod served;
