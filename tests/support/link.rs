//! A network link that flips bits: a TCP relay in front of one server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// Only a burst of at least this many bytes gets a wrong bit. Shorter ones are requests and metadata, not content.
const SHORTEST: usize = 2500;

/// A direction, as the server sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    In,
    Out,
}

#[derive(Default)]
struct State {
    flips: [AtomicBool; 2],
    flipped: AtomicU64,
}

/// A running relay.
pub struct Link {
    /// The address (`host:port`) that leads to the server through this link.
    pub addr: String,
    state: Arc<State>,
    accepting: JoinHandle<()>,
}

impl Link {
    /// Starts a link to the server at `addr`. It flips nothing yet.
    pub async fn to(addr: String) -> Link {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own = listener.local_addr().unwrap().to_string();
        let state = Arc::<State>::default();
        let shared = state.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(&addr).await else {
                    continue;
                };
                let [(from_client, to_client), (from_server, to_server)] = [near, far].map(|stream| {
                    let _ = stream.set_nodelay(true);
                    stream.into_split()
                });
                tokio::spawn(relay(from_client, to_server, Way::In, shared.clone()));
                tokio::spawn(relay(from_server, to_client, Way::Out, shared.clone()));
            }
        });
        Link {
            addr: own,
            state,
            accepting,
        }
    }

    /// From now on, one bit flips in each burst that goes one of these `ways`, and in no other.
    pub fn flip(&self, ways: &[Way]) {
        for way in [Way::In, Way::Out] {
            self.state.flips[way as usize].store(ways.contains(&way), Ordering::SeqCst);
        }
    }

    /// The number of bits that this link has flipped.
    pub fn flipped(&self) -> u64 {
        self.state.flipped.load(Ordering::SeqCst)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn relay(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, way: Way, state: Arc<State>) {
    let mut buffer = vec![0; 256 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        if length >= SHORTEST && state.flips[way as usize].load(Ordering::SeqCst) {
            // Not in the middle, where the second of two equal messages begins.
            buffer[length * 618 / 1000] ^= 1;
            state.flipped.fetch_add(1, Ordering::SeqCst);
        }
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}
