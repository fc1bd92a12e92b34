//! The S3 gateway with real servers.

pub(crate) mod gateway;
pub(crate) mod s3_access;
pub(crate) mod s3_differential;
pub(crate) mod s3_guards;
pub(crate) mod s3_versions;
