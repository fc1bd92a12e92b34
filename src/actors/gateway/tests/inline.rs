//! Small files whose content the MetaServers have.

use minfs_proto::ids::BlockId;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::operation::Operation;
use minfs_proto::v1::{
    self, ChangeRequest, LocateEachRequest, LocateRequest, LocateResponse, Put, locate_result,
};

use super::*;

impl Rig {
    fn files(&self) -> FileSystemClient<Channel> {
        FileSystemClient::new(self.channel.clone())
    }

    async fn put(&self, put: Put) -> Result<(), Status> {
        let operation = Some(Operation::Put(put));
        let request = ChangeRequest {
            operations: vec![v1::Operation { operation }],
            atomic: false,
        };
        self.files().change(request).await.map(drop)
    }

    async fn locate_file(&self, path: &str, contents: bool) -> Result<LocateResponse, Status> {
        let request = LocateRequest {
            target: Some(path.into()),
            contents,
            ..LocateRequest::default()
        };
        Ok(self.files().locate(request).await?.into_inner())
    }

    /// Records that `block` was delivered to DataServers.
    async fn deliver(&self, block: u64, dropped: bool) {
        let blocks = vec![BlockId(block)];
        let delivery = UpkeepOp::RecordDelivery {
            delivered: blocks.clone(),
            dropped: if dropped { blocks } else { Vec::new() },
        };
        self.with(|neighbour, _| neighbour.apply_ops(vec![Op::Upkeep(delivery)]))
            .await;
    }
}

fn small(path: &str, content: &'static [u8]) -> Put {
    Put {
        target: Some(path.into()),
        content: content.into(),
        crc32c: crc32c::crc32c(content),
        ..Put::default()
    }
}

#[actix::test]
async fn the_content_comes_with_the_location_until_it_is_dropped() {
    let rig = Rig::with_data_servers(3).await;
    rig.put(small("/f", b"abc")).await.unwrap();
    for delivered in [false, true] {
        let located = rig.locate_file("/f", true).await.unwrap();
        let [block] = &located.blocks[..] else {
            panic!("{located:?}");
        };
        assert_eq!((&block.content[..], block.size), (&b"abc"[..], 3));
        assert_eq!(block.locations.len(), 3);
        if !delivered {
            rig.deliver(block.id, false).await;
        }
    }
    rig.deliver(1, true).await;
    let located = rig.locate_file("/f", true).await.unwrap();
    assert_eq!(located.blocks[0].content.len(), 0);
}

#[actix::test]
async fn who_reads_from_data_servers_waits_until_they_have_the_content() {
    let rig = Rig::with_data_servers(3).await;
    rig.put(small("/f", b"abc")).await.unwrap();
    let each = LocateEachRequest {
        files: vec![locate_request(Some("/f".into()))],
    };
    let mut files = rig.files();
    let waiting = async {
        tokio::join!(
            rig.blocks("/f", 0),
            rig.locate_file("/f", false),
            files.locate_each(each),
        )
    };
    tokio::pin!(waiting);
    // Other questions are answered meanwhile.
    let others = async {
        for _ in 0..5 {
            assert_eq!(rig.stat("/f").await.unwrap().size, 3);
        }
    };
    tokio::select! {
        early = &mut waiting => panic!("{early:?}"),
        () = others => {}
    }
    rig.deliver(1, false).await;
    let (old, located, each) = waiting.await;
    assert_eq!(old.unwrap().block_locations[0].block_id, 1);
    assert_eq!(located.unwrap().blocks[0].content.len(), 0);
    let result = each.unwrap().into_inner().results.remove(0).result;
    std::assert_matches!(result, Some(locate_result::Result::Located(_)));
}

#[actix::test]
async fn content_that_is_damaged_or_too_long_is_refused() {
    let rig = Rig::with_data_servers(3).await;
    let damaged = Put {
        content: b"abd".as_slice().into(),
        ..small("/f", b"abc")
    };
    let long = vec![0; minfs_proto::blocks::MAX_INLINE_BYTES + 1];
    let long = Put {
        crc32c: crc32c::crc32c(&long),
        content: long.into(),
        ..small("/f", b"")
    };
    let planned = Put {
        plan: Some(v1::AllocationPlan::default()),
        ..small("/f", b"abc")
    };
    for (put, why) in [
        (damaged, "the content differs from its CRC-32C: /f"),
        (long, "a request can contain a file of 16384 bytes, not 16385: /f"),
        (planned, "`plan` is not for clients: /f"),
    ] {
        assert_eq!(
            refused(rig.put(put).await),
            (Code::InvalidArgument, why.to_owned())
        );
    }
    assert_eq!(refused(rig.stat("/f").await).0, Code::NotFound);
}
