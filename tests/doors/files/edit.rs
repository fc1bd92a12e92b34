//! Changes of a part of a file.

use minfs_proto::v1::{AttributeChange, Block, SetAttributes, Target};

use super::*;

impl TestCluster {
    /// The bytes of `/f` in other blocks than these.
    fn written_since(&self, before: &[Block]) -> usize {
        let blocks = self.cluster.blocks("/f").into_iter();
        let new = blocks.filter(|block| before.iter().all(|old| old.id != block.id));
        new.map(|block| block.size as usize).sum()
    }
}

fn content(bytes: &[u8]) -> Content {
    let source = Box::new(io::Cursor::new(bytes.to_vec()));
    Content::new(source, Some(bytes.len() as u64), "content")
}

#[tokio::test]
async fn a_file_grows_and_shrinks_and_only_what_changes_is_written() {
    let test = TestCluster::new().await;
    let files = &test.files;
    let mut expected = Vec::new();
    let mut before = Vec::new();
    for (number, length) in [10, BLOCK - 10, 5 * BLOCK, 3 * BLOCK + 7, 1, 0]
        .into_iter()
        .enumerate()
    {
        let more = vec![number as u8 + 1; length];
        let size = files.append(content(&more), "/f", &|_| ()).await.unwrap();
        expected.extend(&more);
        assert_eq!(size, expected.len() as u64);
        assert!(test.get("/f").await.unwrap() == expected, "{number}");
        assert!(test.written_since(&before) < length + BLOCK);
        before = test.cluster.blocks("/f");
        assert_even(&test.cluster.blocks("/f"), BLOCK);
    }
    for (offset, length) in [
        (0, 1),
        (BLOCK - 1, 2),
        (2 * BLOCK, BLOCK),
        (8 * BLOCK + 3, 2 * BLOCK),
    ] {
        let new = vec![99; length];
        let offset_bytes = offset as u64;
        let size = files
            .write_at(content(&new), "/f", offset_bytes, &|_| ())
            .await
            .unwrap();
        expected.resize(expected.len().max(offset + length), 0);
        expected[offset..offset + length].fill(99);
        assert_eq!(size, expected.len() as u64);
        assert!(test.get("/f").await.unwrap() == expected, "{offset}");
        assert_even(&test.cluster.blocks("/f"), BLOCK);
    }
    for length in [9 * BLOCK + 1, 9 * BLOCK, 100, 0] {
        files.truncate("/f", length as u64).await.unwrap();
        expected.truncate(length);
        assert!(test.get("/f").await.unwrap() == expected, "{length}");
    }
}

#[tokio::test]
async fn joined_files_need_no_data_to_move() {
    let test = TestCluster::new().await;
    let one = bytes(BLOCK + 1);
    let two = bytes(2 * BLOCK);
    test.put(&one, "/one").await.unwrap();
    test.put(&two, "/two").await.unwrap();
    let before = [test.cluster.blocks("/one"), test.cluster.blocks("/two")].concat();
    let sources: [Target; 3] = ["/one".into(), "/two".into(), "/one".into()];
    test.files.client().join(&sources, "/f").await.unwrap();
    assert!(test.get("/f").await.unwrap() == [&one[..], &two, &one].concat());
    assert_eq!(test.written_since(&before), 0);
}

#[tokio::test]
async fn mistakes_and_conflicts_change_nothing() {
    let test = TestCluster::new().await;
    test.put(b"abc", "/f").await.unwrap();
    let files = &test.files;
    for mistake in [
        files.truncate("/f", 4).await,
        files.write_at(content(b"x"), "/f", 4, &|_| ()).await.map(drop),
    ] {
        let error = mistake.unwrap_err();
        std::assert_matches!(error, TransferError::Meta(Error::InvalidArgument(_)));
    }
    // Somebody else replaces the file while the new bytes are on their way.
    let replace = std::sync::Once::new();
    let progress = |_| {
        replace.call_once(|| {
            let attributes = AttributeChange {
                mode: Some(0o600),
                ..AttributeChange::default()
            };
            test.cluster
                .change(vec![minfs_client::Operation::SetAttributes(SetAttributes {
                    target: Some("/f".into()),
                    attributes: Some(attributes),
                })]);
        });
    };
    let error = files.append(content(b"x"), "/f", &progress).await.unwrap_err();
    std::assert_matches!(error, TransferError::Changed(_));
    assert_eq!(test.get("/f").await.unwrap(), b"abc");
}
