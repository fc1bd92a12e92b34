//! Takes part in the cluster. `heartbeat` reports to the leader, `orders` and `rewrite` execute the leader's orders, and
//! `registration` announces this server in etcd.

pub(crate) mod heartbeat;
pub(crate) mod orders;
pub(crate) mod registration;
pub(crate) mod rewrite;
