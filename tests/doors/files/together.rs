//! Many small files at once.

use futures::future::join_all;
use minfs_client::files::Fetched;

use super::*;

/// Small files with different content.
fn many(count: usize) -> Vec<(String, Vec<u8>)> {
    (0..count)
        .map(|n| (format!("/f{n}"), bytes(100 + 37 * n)))
        .collect()
}

impl TestCluster {
    async fn busy() -> Self {
        let options = TransferOptions {
            jobs: 64,
            ..TransferOptions::default()
        };
        Self::with(Cluster::shared(), options).await
    }

    async fn put_all(&self, files: &[(String, Vec<u8>)]) -> Vec<Result<Stored, TransferError>> {
        join_all(files.iter().map(|(path, content)| self.put(content, path))).await
    }

    async fn read_all(&self, files: &[(String, Vec<u8>)]) -> Vec<Result<Fetched, TransferError>> {
        let read = files.iter().map(|(path, _)| {
            self.files
                .read_to(path, io::sink(), Path::new("nowhere"), &|_| ())
        });
        join_all(read).await
    }
}

/// Each file is read back verified.
fn assert_same(files: &[(String, Vec<u8>)], fetched: Vec<Result<Fetched, TransferError>>) {
    for ((path, content), fetched) in files.iter().zip(fetched) {
        let fetched = fetched.unwrap();
        assert!(fetched.verified && fetched.md5 == md5(content), "{path}");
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
