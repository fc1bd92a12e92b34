//! A DataServer for tests. It keeps blocks in memory and forwards them as the contract says. A test can make
//! it fail.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use minfs_proto::blocks::blocks_server::{Blocks, BlocksServer};
use minfs_proto::blocks::{
    CHUNK, ReadRequest, ReadResponse, ReadResult, WriteRequest, WriteResponse, WriteResult,
};
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::dfs::data_server_service_server::{DataServerService, DataServerServiceServer};
use minfs_proto::dfs::write_block_request::Content;
use minfs_proto::dfs::*;
use tokio::sync::Notify;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{Answer, Cluster, ServerThread};

/// A failure that the mock DataServer simulates for the read or write of one block.
#[derive(Debug, Clone)]
pub enum DataFault {
    /// The answer is this status. The block is not stored.
    Refuse(Code),
    /// The mock never completes the request. A streaming read sends its first chunk and then stops.
    Hang,
    /// Write: the block is stored but not forwarded. The answer names these failed replicas.
    Failed(Vec<String>),
    /// Write: the block is stored but not forwarded. The answer reports a failure without naming replicas, as
    /// old DataServers do.
    Unclear,
    /// Read: the last byte is missing.
    Short,
    /// Read: there is one byte too many.
    Long,
    /// Read: the first byte is wrong.
    Altered,
}

#[derive(Debug, Default)]
struct Held {
    blocks: BTreeMap<u64, Bytes>,
    writes: VecDeque<DataFault>,
    reads: VecDeque<DataFault>,
    always: Option<DataFault>,
    /// The ids of the blocks that clients wrote here, each with the number of replica addresses in its request.
    written: Vec<(u64, usize)>,
    read: Vec<u64>,
    /// Requests are held until this many of them are waiting.
    gate: usize,
    waiting: usize,
    running: usize,
    max_running: usize,
    /// Whether the server imitates the Go DataServer, which supports only one block per call.
    is_old: bool,
    /// The number of blocks in each batched call that the server has received.
    calls: Vec<usize>,
}

/// One running DataServer.
pub struct DataServer {
    pub addr: String,
    handler: DataHandler,
    _running: ServerThread,
}

impl DataServer {
    pub fn start() -> Self {
        let mut handler = None;
        let running = ServerThread::start(|addr, incoming| {
            let handler = handler.insert(DataHandler {
                addr: addr.to_string(),
                held: Arc::default(),
                opened: Arc::default(),
            });
            tonic::transport::Server::builder()
                .add_service(DataServerServiceServer::new(handler.clone()))
                .add_service(BlocksServer::new(handler.clone()))
                .serve_with_incoming(incoming)
        });
        DataServer {
            addr: running.addr.clone(),
            handler: handler.unwrap(),
            _running: running,
        }
    }

    /// Starts `count` DataServers, which store the cluster's blocks from now on.
    pub fn start_for(cluster: &Cluster, count: usize) -> Vec<Self> {
        let servers: Vec<_> = (0..count).map(|_| Self::start()).collect();
        cluster.state().data_servers = servers.iter().map(|server| server.addr.clone()).collect();
        servers
    }

    pub fn fail_writes(&self, faults: impl IntoIterator<Item = DataFault>) {
        self.handler.held().writes.extend(faults);
    }

    pub fn fail_reads(&self, faults: impl IntoIterator<Item = DataFault>) {
        self.handler.held().reads.extend(faults);
    }

    pub fn fail_always(&self, fault: DataFault) {
        self.handler.held().always = Some(fault);
    }

    pub fn blocks(&self) -> BTreeMap<u64, Bytes> {
        self.handler.held().blocks.clone()
    }

    pub fn forget(&self, block: u64) {
        self.handler.held().blocks.remove(&block);
    }

    pub fn keep(&self, block: u64, content: Bytes) {
        self.handler.held().blocks.insert(block, content);
    }

    /// Removes all configured failures.
    pub fn forget_faults(&self) {
        let mut held = self.handler.held();
        held.writes.clear();
        held.reads.clear();
        held.always = None;
    }

    /// The blocks that clients (not other DataServers) wrote here, with the number of addresses that came
    /// with each.
    pub fn written(&self) -> Vec<(u64, usize)> {
        self.handler.held().written.clone()
    }

    pub fn read(&self) -> Vec<u64> {
        self.handler.held().read.clone()
    }

    /// Makes the server reject batched calls, like the Go DataServer.
    pub fn becomes_old(&self) {
        self.handler.held().is_old = true;
    }

    /// Returns the number of blocks in each batched call that the server has received.
    pub fn calls(&self) -> Vec<usize> {
        self.handler.held().calls.clone()
    }

    /// Holds requests until `together` of them wait.
    pub fn gate(&self, together: usize) {
        self.handler.held().gate = together;
    }

    /// The highest number of concurrent client requests.
    pub fn max_concurrent(&self) -> usize {
        self.handler.held().max_running
    }
}

#[derive(Clone)]
struct DataHandler {
    addr: String,
    held: Arc<Mutex<Held>>,
    opened: Arc<Notify>,
}

/// A guard that counts a request in `Held::running` until it is dropped.
struct RunningRequest(DataHandler);

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.0.held().running -= 1;
    }
}

impl DataHandler {
    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap()
    }

    async fn enter(&self) -> RunningRequest {
        let opened = self.opened.notified();
        let waits = {
            let mut held = self.held();
            held.running += 1;
            held.max_running = held.max_running.max(held.running);
            held.waiting += 1;
            let waits = held.waiting < held.gate;
            if !waits {
                held.gate = 0;
                self.opened.notify_waiters();
            }
            waits
        };
        if waits {
            opened.await;
        }
        RunningRequest(self.clone())
    }

    fn fault(&self, faults: impl Fn(&mut Held) -> &mut VecDeque<DataFault>) -> Option<DataFault> {
        let mut held = self.held();
        let next = faults(&mut held).pop_front();
        next.or_else(|| held.always.clone())
    }

    /// Stores a whole block and forwards it.
    async fn store(
        &self,
        metadata: &WriteBlockMetadata,
        data: Bytes,
        fault: Option<DataFault>,
    ) -> Result<WriteBlockResponse, Status> {
        let told = (metadata.length, metadata.crc32c);
        if told != (Some(data.len() as u64), Some(crc32c::crc32c(&data))) {
            return Err(Status::data_loss("not what was announced"));
        }
        self.held().blocks.insert(metadata.block_id, data.clone());
        let (success, failed_replicas) = match fault {
            Some(DataFault::Failed(failed)) => (false, failed),
            Some(DataFault::Unclear) => (false, Vec::new()),
            _ => {
                let failed = self.forward(metadata, &data).await;
                (failed.is_empty(), failed)
            }
        };
        Ok(WriteBlockResponse {
            success,
            failed_replicas,
        })
    }

    /// The content of a block, changed as `fault` says.
    fn content(&self, id: u64, fault: &Option<DataFault>) -> Result<Bytes, Status> {
        if let Some(DataFault::Refuse(code)) = fault {
            return Err(Status::new(*code, "told to refuse"));
        }
        let data = self.held().blocks.get(&id).cloned();
        let data = data.ok_or_else(|| Status::not_found(format!("block {id} is not here")))?;
        Ok(match fault {
            Some(DataFault::Short) => data.slice(..data.len() - 1),
            Some(DataFault::Long) => Bytes::from([&data[..], b"!"].concat()),
            Some(DataFault::Altered) => Bytes::from([&[data[0] ^ 1], &data[1..]].concat()),
            _ => data,
        })
    }

    /// Refuses a write, or never answers, if `fault` says so.
    async fn begin_write(&self, fault: &Option<DataFault>) -> Result<(), Status> {
        match fault {
            Some(DataFault::Refuse(code)) => Err(Status::new(*code, "told to refuse")),
            Some(DataFault::Hang) => std::future::pending().await,
            _ => Ok(()),
        }
    }

    /// Records the size of a batched call from a client. Fails with UNIMPLEMENTED if the mock imitates the Go
    /// DataServer.
    fn begin_call(&self, blocks: usize, from_client: bool) -> Result<(), Status> {
        let mut held = self.held();
        if held.is_old {
            return Err(Status::unimplemented("as the Go DataServer"));
        }
        if from_client {
            held.calls.push(blocks);
        }
        Ok(())
    }

    /// Forwards a block. Returns the addresses that did not store it.
    async fn forward(&self, metadata: &WriteBlockMetadata, data: &Bytes) -> Vec<String> {
        let mut failed = Vec::new();
        for addr in metadata
            .replica_locations
            .iter()
            .filter(|addr| **addr != self.addr)
        {
            let metadata = WriteBlockMetadata {
                replica_locations: Vec::new(),
                ..metadata.clone()
            };
            let chunks: Vec<_> = data.chunks(CHUNK).map(|chunk| data.slice_ref(chunk)).collect();
            let messages = std::iter::once(Content::Metadata(metadata))
                .chain(chunks.into_iter().map(Content::ChunkData))
                .map(|content| WriteBlockRequest {
                    content: Some(content),
                });
            let taken = async {
                let mut other = DataServerServiceClient::connect(format!("http://{addr}"))
                    .await
                    .ok()?;
                let answer = other.write_block(stream::iter(messages)).await.ok()?;
                Some(answer.into_inner().success)
            };
            if taken.await != Some(true) {
                failed.push(addr.clone());
            }
        }
        failed
    }
}

#[tonic::async_trait]
impl DataServerService for DataHandler {
    async fn write_block(
        &self,
        request: Request<Streaming<WriteBlockRequest>>,
    ) -> Answer<WriteBlockResponse> {
        let mut messages = request.into_inner();
        let first = messages.message().await?.and_then(|message| message.content);
        let Some(Content::Metadata(metadata)) = first else {
            return Err(Status::invalid_argument("the metadata come first"));
        };
        let from_client = !metadata.replica_locations.is_empty();
        let id = metadata.block_id;
        let fault = self.fault(|held| &mut held.writes);
        self.begin_write(&fault).await?;
        let mut data = BytesMut::new();
        while let Some(message) = messages.message().await? {
            match message.content {
                Some(Content::ChunkData(chunk)) if chunk.len() <= CHUNK => {
                    data.extend_from_slice(&chunk);
                }
                _ => return Err(Status::invalid_argument("not a chunk of 64 KiB")),
            }
        }
        let answer = self.store(&metadata, data.freeze(), fault).await?;
        if from_client {
            let _under_way = self.enter().await;
            self.held().written.push((id, metadata.replica_locations.len()));
        }
        Ok(Response::new(answer))
    }

    type ReadBlockStream = BoxStream<'static, Result<ReadBlockResponse, Status>>;

    async fn read_block(&self, request: Request<ReadBlockRequest>) -> Answer<Self::ReadBlockStream> {
        let id = request.into_inner().block_id;
        let under_way = self.enter().await;
        self.held().read.push(id);
        let fault = self.fault(|held| &mut held.reads);
        let data = self.content(id, &fault)?;
        let chunks: Vec<_> = data.chunks(CHUNK).map(|chunk| data.slice_ref(chunk)).collect();
        let sent = chunks.into_iter().map(|chunk_data| {
            Ok(ReadBlockResponse {
                chunk_data,
                ..Default::default()
            })
        });
        let sent = match fault {
            Some(DataFault::Hang) => stream::iter(sent.take(1)).chain(stream::pending()).boxed(),
            _ => stream::iter(sent).boxed(),
        };
        let sent = sent.inspect(move |_| {
            let _ = &under_way;
        });
        Ok(Response::new(sent.boxed()))
    }

    async fn delete_block(&self, request: Request<DeleteBlockRequest>) -> Answer<DeleteBlockResponse> {
        let gone = self.held().blocks.remove(&request.into_inner().block_id);
        Ok(Response::new(DeleteBlockResponse {
            success: gone.is_some(),
        }))
    }

    async fn copy_block(&self, _: Request<CopyBlockRequest>) -> Answer<CopyBlockResponse> {
        Err(Status::unimplemented("copies are for upkeep"))
    }
}

#[tonic::async_trait]
impl Blocks for DataHandler {
    async fn get_checksums(
        &self,
        _: Request<minfs_proto::blocks::GetChecksumsRequest>,
    ) -> Answer<minfs_proto::blocks::GetChecksumsResponse> {
        Err(Status::unimplemented("as the Go DataServer"))
    }

    async fn write(&self, request: Request<Streaming<WriteRequest>>) -> Answer<WriteResponse> {
        let blocks = request.into_inner().message().await?.unwrap().blocks;
        let from_client = blocks.iter().any(|block| !block.replicas.is_empty());
        self.begin_call(blocks.len(), from_client)?;
        let mut results = Vec::new();
        for block in blocks {
            let metadata = WriteBlockMetadata {
                block_id: block.id,
                length: Some(block.data.len() as u64),
                crc32c: Some(block.crc32c),
                replica_locations: block.replicas,
                ..WriteBlockMetadata::default()
            };
            let fault = self.fault(|held| &mut held.writes);
            let stored = match self.begin_write(&fault).await {
                Ok(()) => self.store(&metadata, block.data, fault).await,
                Err(refused) => Err(refused),
            };
            results.push(match stored {
                Ok(WriteBlockResponse {
                    success: false,
                    failed_replicas,
                }) if failed_replicas.is_empty() => {
                    return Err(Status::internal("the new call always names the failed replicas"));
                }
                Ok(answer) => {
                    if from_client {
                        let addresses = metadata.replica_locations.len();
                        self.held().written.push((metadata.block_id, addresses));
                    }
                    WriteResult {
                        failed_replicas: answer.failed_replicas,
                        ..WriteResult::default()
                    }
                }
                Err(status) => status.into(),
            });
        }
        if from_client {
            let _under_way = self.enter().await;
        }
        Ok(Response::new(WriteResponse { results }))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Answer<ReadResponse> {
        let ids = request.into_inner().block_ids;
        self.begin_call(ids.len(), true)?;
        let _under_way = self.enter().await;
        let mut results = Vec::new();
        for id in ids {
            self.held().read.push(id);
            let fault = self.fault(|held| &mut held.reads);
            if let Some(DataFault::Hang) = fault {
                std::future::pending().await
            }
            results.push(match self.content(id, &fault) {
                Ok(data) => ReadResult {
                    data,
                    ..ReadResult::default()
                },
                Err(status) => status.into(),
            });
        }
        Ok(Response::new(ReadResponse { results }))
    }
}
