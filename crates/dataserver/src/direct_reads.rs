//! Reads of large blocks without gRPC: [`minfs_proto::direct_reads`] has the format.
//!
//! The kernel moves the data from the file to the socket, so this server does not check them. The reader does. If a
//! checksum is wrong, the reader asks again through gRPC. Then this server verifies the block, and quarantines it.

use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use minfs_daemon::calls::Calls;
use minfs_proto::blocks::CHUNK;
use minfs_proto::direct_reads::{HEAD, MAX_TICKET, REFUSED, head};
use minfs_security::tickets::Operation;
use minfs_security::{Caller, Stream};
use rustix::fs::sendfile;
use rustix::io::{ReadWriteFlags, preadv2};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::service::{CLIENT_TIMEOUT_FACTOR, Service, blocking};
use super::shares::{Party, Share, Shares};

/// How long a connection stays open without a request. Clients close theirs earlier.
const IDLE: Duration = Duration::from_secs(60);

/// Where the data begin in the buffer for the encryption. rustls copies them to the beginning of another buffer. On some AMD
/// processors, glibc copies slowly if both places have nearly the same position in a page (glibc's bug 30994).
const OFFSET: usize = 1024;

/// A direct read counts as a call of this method.
const METHOD: &str = "/dfs_project.DataServerService/ReadBlock";

/// Answers direct reads with the limits of the service.
#[derive(Clone)]
pub(super) struct DirectReads {
    service: Service,
    calls: Calls,
}

/// A block that is sent.
struct Block {
    file: File,
    length: u64,
    checksums: Vec<u32>,
    _permit: Share,
}

impl DirectReads {
    pub fn new(service: Service, calls: Calls) -> DirectReads {
        DirectReads { service, calls }
    }

    /// The memory that all connections and calls share.
    pub fn memory(&self) -> &Shares {
        &self.service.memory
    }

    /// Answers the requests of one connection. Ends when the client closes it, sends nothing for [`IDLE`], or takes no data.
    pub async fn serve(&self, mut stream: Stream, caller: &Caller) -> io::Result<()> {
        let limit = self.service.stall_timeout * CLIENT_TIMEOUT_FACTOR;
        loop {
            let mut request = [0; HEAD];
            timeout(IDLE, stream.read_exact(&mut request)).await??;
            let (id, length) = head(request);
            if length > MAX_TICKET {
                return Err(io::Error::new(ErrorKind::InvalidData, "the ticket is too long"));
            }
            let mut ticket = vec![0; length];
            timeout(limit, stream.read_exact(&mut ticket)).await??;
            let began = Instant::now();
            let Some(block) = self.open(caller, id, &ticket).await else {
                timeout(limit, stream.write_all(&REFUSED.to_be_bytes())).await??;
                timeout(limit, stream.flush()).await??;
                continue;
            };
            let mut answer = block.length.to_be_bytes().to_vec();
            answer.extend(block.checksums.iter().flat_map(|checksum| checksum.to_be_bytes()));
            timeout(limit, stream.write_all(&answer)).await??;
            self.calls.succeeded(METHOD, began);
            stream = match stream {
                Stream::Plain(socket) => Stream::Plain(send(socket, block, limit).await?),
                mut encrypted @ Stream::Tls(_) => {
                    encrypt(&mut encrypted, block, limit).await?;
                    encrypted
                }
            };
        }
    }

    /// Opens a block that may be read. `None`: gRPC says why not, or it is in a pack.
    async fn open(&self, caller: &Caller, id: u64, ticket: &[u8]) -> Option<Block> {
        let block = self
            .service
            .guard
            .check(Some(caller), ticket, Operation::Read, id)
            .ok()?;
        let _permit = self.service.reads.take(Party::of(Some(caller)), 1).ok()?;
        let store = self.service.store.clone();
        let reader = blocking(move || store.read(block)).await.ok()?.ok()?;
        let length = reader.length();
        let (file, checksums) = reader.into_file()?;
        Some(Block {
            file,
            length,
            checksums,
            _permit,
        })
    }
}

/// Sends a block as it is on the disk. Fails if the client takes nothing for `limit`.
async fn send(mut socket: TcpStream, mut block: Block, limit: Duration) -> io::Result<TcpStream> {
    let mut at = 0;
    while at < block.length {
        timeout(limit, socket.writable()).await??;
        let sent;
        // On a thread that may wait for the disk. It does not wait for the client.
        (sent, socket, block) = spawn_blocking(move || {
            let sent = send_some(&socket, &block, &mut at).map(|()| at);
            (sent, socket, block)
        })
        .await?;
        at = sent?;
    }
    Ok(socket)
}

/// Sends from position `at` on until the socket is full.
fn send_some(socket: &TcpStream, block: &Block, at: &mut u64) -> io::Result<()> {
    while *at < block.length {
        let left = usize::try_from(block.length - *at).unwrap_or(usize::MAX);
        let sent = socket.try_io(Interest::WRITABLE, || {
            Ok(sendfile(socket, &block.file, Some(&mut *at), left)?)
        });
        match sent {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(_) => (),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The same over TLS, for which the data must be read.
async fn encrypt(
    socket: &mut (impl AsyncWriteExt + Unpin),
    mut block: Block,
    limit: Duration,
) -> io::Result<()> {
    let (mut at, mut data) = (0, vec![0; OFFSET + CHUNK]);
    while at < block.length {
        let left = usize::try_from(block.length - at).unwrap_or(usize::MAX);
        data.truncate(OFFSET.saturating_add(left));
        // What the system has in memory is read here, so that this processor's cache has it for the encryption. The rest is
        // read on a thread that may wait for the disk.
        if !read_cached(&block.file, &mut data[OFFSET..], at) {
            let read;
            (read, data, block) = spawn_blocking(move || {
                let read = block.file.read_exact_at(&mut data[OFFSET..], at);
                (read, data, block)
            })
            .await?;
            read?;
        }
        at += (data.len() - OFFSET) as u64;
        // Each piece that the client takes is progress.
        timeout(limit, socket.write_all(&data[OFFSET..])).await??;
    }
    timeout(limit, socket.flush()).await?
}

/// Fills `data` from position `at` on if that needs no disk. Returns whether it did.
fn read_cached(file: &File, data: &mut [u8], at: u64) -> bool {
    let length = data.len();
    let read = preadv2(file, &mut [IoSliceMut::new(data)], at, ReadWriteFlags::NOWAIT);
    read.is_ok_and(|read| read == length)
}
