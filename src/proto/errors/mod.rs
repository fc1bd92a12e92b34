//! The failures that programs recognize, and how they travel in a gRPC status.

pub mod causes;
pub mod refusals;
