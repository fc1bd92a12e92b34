//! What the S3 gateway and the MetaServers both know about objects.

pub mod imported;
pub mod object_keys;
