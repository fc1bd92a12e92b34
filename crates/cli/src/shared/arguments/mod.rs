//! Options and values that several commands take.

pub(crate) mod glob;
pub(crate) mod moment;
pub(crate) mod options;
pub(crate) mod paths;
pub(crate) mod pattern;
pub(crate) mod size_change;
