//! Many small files at once.

use futures::future::join_all;

use super::*;

impl TestCluster {
    async fn busy() -> Self {
        let options = TransferOptions {
            jobs: 64,
            ..TransferOptions::default()
        };
        Self::with(Cluster::shared(), options).await
    }
}

#[tokio::test]
async fn a_mistake_with_one_file_does_not_harm_the_others() {
    let test = TestCluster::busy().await;
    let mut files = many(20);
    files[7].0 = "/no/such/directory".to_owned();
    files[8].0 = "relative".to_owned();
    for ((path, _), stored) in files.iter().zip(test.put_all(&files).await) {
        match (path.as_str(), stored) {
            ("/no/such/directory", Err(TransferError::Meta(Error::NotFound(_)))) => (),
            ("relative", Err(TransferError::Meta(Error::InvalidArgument(_)))) => (),
            (path, stored) => assert!(path.starts_with("/f") && stored.is_ok(), "{path}: {stored:?}"),
        }
    }
    files[9].0 = "/missing".to_owned();
    for ((path, _), read) in files.iter().zip(test.read_all(&files).await) {
        assert_eq!(read.is_ok(), path.starts_with("/f"), "{path}: {read:?}");
    }
}

#[tokio::test]
async fn a_transfer_that_is_given_up_does_not_harm_the_others() {
    let test = TestCluster::busy().await;
    let files = many(30);
    let puts = files
        .iter()
        .enumerate()
        .map(async |(n, (path, content))| match n % 3 {
            // Each of these ends at another point.
            0 => {
                let steps =
                    tokio::time::timeout(Duration::from_micros(300 * n as u64), test.put(content, path));
                drop(steps.await);
            }
            _ => drop(test.put(content, path).await.unwrap()),
        });
    join_all(puts).await;
    let kept: Vec<_> = (0..)
        .zip(files)
        .filter(|(n, _)| n % 3 > 0)
        .map(|(_, file)| file)
        .collect();
    assert_same(&kept, test.read_all(&kept).await);
}
