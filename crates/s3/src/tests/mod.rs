//! Tests of the whole crate. The tests with real S3 clients are in the workspace's `tests/s3`.

mod connections;
mod floors;
