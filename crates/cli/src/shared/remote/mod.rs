//! Work on files in the cluster that several commands do.

pub(crate) mod batch;
pub(crate) mod held_moment;
pub(crate) mod real_path;
pub(crate) mod tree;
