//! Tests of the whole crate. Those with real S3 clients are in `tests/s3` of the workspace.

mod connections;
mod floors;
