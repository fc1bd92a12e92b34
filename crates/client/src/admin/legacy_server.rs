//! Reads files from the earlier MinFS server (written in Go), which `minfs migrate` copies from. This module works
//! around that server's quirks in the same way as its own clients do.

use futures::future::BoxFuture;
use minfs_proto::dfs::{
    BlockLocations, FileType, GetBlockLocationsRequest, GetNodeInfoRequest, ListDirectoryRequest, StatInfo,
};
use minfs_proto::errors::refusals;
use minfs_proto::transport::address::HostPort;
use minfs_proto::v1::{Block, Kind, LocateResponse, Node};

use crate::client::{Client, missing_content};
use crate::{Result, rpc};

/// The size of a block in bytes. All clients of the earlier Go server use this size.
const BLOCK_SIZE: u64 = 4 << 20;

pub(crate) fn stat<'a>(client: &'a Client, path: &'a str) -> BoxFuture<'a, Result<Node>> {
    Box::pin(async move {
        let request = GetNodeInfoRequest {
            path: path.to_owned(),
        };
        let answer = rpc::get_node_info(client, request);
        let stat = answer.await?.stat_info;
        stat.map(node).ok_or_else(|| missing_content("GetNodeInfo"))
    })
}

pub(crate) fn list<'a>(client: &'a Client, path: &'a str) -> BoxFuture<'a, Result<Vec<Node>>> {
    Box::pin(async move {
        let request = ListDirectoryRequest {
            path: path.to_owned(),
        };
        let answer = rpc::list_directory(client, request);
        let mut nodes: Vec<Node> = answer.await?.nodes.into_iter().map(node).collect();
        nodes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(nodes)
    })
}

pub(crate) fn locate<'a>(client: &'a Client, path: &'a str) -> BoxFuture<'a, Result<LocateResponse>> {
    Box::pin(async move {
        let node = stat(client, path).await?;
        if node.kind() == Kind::Directory {
            return Err(refusals::is_a_directory(path).into());
        }
        let mut located = LocateResponse {
            block_size: BLOCK_SIZE,
            ..LocateResponse::default()
        };
        // A file that is not finalized has size 0, even if it has blocks.
        if node.size > 0 {
            let request = GetBlockLocationsRequest {
                path: path.to_owned(),
                ..GetBlockLocationsRequest::default()
            };
            let answer = rpc::get_block_locations(client, request);
            let addresses = client.addresses();
            let hosts = addresses.iter().filter_map(|addr| HostPort::split(addr));
            let hosts: Vec<&str> = hosts.map(|address| address.host).collect();
            located.blocks = blocks_of(node.size, answer.await?.block_locations, &hosts);
        }
        located.node = Some(node);
        Ok(located)
    })
}

fn node(stat: StatInfo) -> Node {
    let kind = stat.r#type();
    Node {
        name: stat.path.rsplit('/').next().unwrap_or_default().to_owned(),
        kind: Kind::from(kind).into(),
        // A negative size counts as 0.
        size: u64::try_from(stat.size).unwrap_or(0),
        mtime_ms: stat.mtime,
        mode: match kind {
            FileType::Directory => 0o755,
            FileType::File | FileType::Unknown | FileType::Volume => 0o644,
        },
        md5: stat.md5,
        ..Node::default()
    }
}

/// Selects the blocks of a file of `size` bytes from the server's list. `hosts` are the hosts of the cluster's
/// MetaServers.
///
/// - After a file was replaced by a shorter one, the list still holds the last blocks of the longer file.
/// - DataServers advertise their listen address, such as `0.0.0.0:8001`. Clients reach such a DataServer only if
///   it runs on the host of a MetaServer.
fn blocks_of(size: u64, listed: Vec<BlockLocations>, hosts: &[&str]) -> Vec<Block> {
    let count = usize::try_from(size.div_ceil(BLOCK_SIZE)).unwrap_or(usize::MAX);
    let reachable = |addr: &String| match HostPort::split(addr) {
        Some(listen) if listen.is_unspecified() => {
            let of_hosts = hosts.iter().map(|host| format!("{host}:{}", listen.port));
            of_hosts.collect()
        }
        _ => vec![addr.clone()],
    };
    let blocks = (0..).zip(listed.into_iter().take(count));
    let blocks = blocks.map(|(index, block)| Block {
        id: block.block_id,
        locations: block.locations.iter().flat_map(reachable).collect(),
        size: BLOCK_SIZE.min(size - index * BLOCK_SIZE),
        ..Block::default()
    });
    blocks.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surplus_blocks_are_dropped_and_listen_addresses_are_replaced() {
        let addresses = |list: &[&str]| list.iter().map(|addr| (*addr).to_string()).collect::<Vec<_>>();
        let listed = BlockLocations {
            block_id: 7,
            locations: addresses(&["0.0.0.0:8001", "ds:8002", "[::]:8003"]),
            ..BlockLocations::default()
        };
        let blocks = blocks_of(4 << 20, vec![listed.clone(); 4], &["m1", "m2"]);
        let expected = Block {
            id: 7,
            locations: addresses(&["m1:8001", "m2:8001", "ds:8002", "m1:8003", "m2:8003"]),
            size: 4 << 20,
            ..Block::default()
        };
        assert_eq!(blocks, [expected]);
        let blocks = blocks_of(13 << 20, vec![listed; 5], &[]);
        let sizes: Vec<_> = blocks.iter().map(|block| block.size >> 20).collect();
        assert_eq!(sizes, [4, 4, 4, 1]);
    }
}
