//! Random sequences of S3 calls get the same answers from the gateway as from another implementation.
//!
//! `tests/s3/differential.py` does the work, and takes the arguments in `MINFS_DIFFERENTIAL`. The long form is
//! `MINFS_DIFFERENTIAL='--seed 1000 --sequences 500' cargo test --test cluster s3_differential -- --nocapture`.

use crate::s3::gateway::{cluster_of, python};
use crate::support::cluster::shared_turn;
use crate::support::s3_gateway::Gateway;

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_answers_as_another_implementation_does() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let gateway = Gateway::start(&cluster.servers(), &[]);
    let Some(mut command) = python(&gateway, "tests/s3/differential.py") else {
        return;
    };
    let arguments = std::env::var("MINFS_DIFFERENTIAL").unwrap_or_default();
    command.arg(&gateway.endpoint).args(arguments.split_whitespace());
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");
    println!("{printed}");
}
