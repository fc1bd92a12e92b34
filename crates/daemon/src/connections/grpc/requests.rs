//! Restricts the request body of a unary call to one message of limited size, within a memory budget.
//!
//! tonic allocates the length that a message announces before the bytes have arrived, and it reads everything that a
//! client sends after the message. So this module checks the message's 5-byte prefix before tonic sees it
//! ("Length-Prefixed-Message" in the specification of gRPC over HTTP/2).

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;

use super::budget::ByteBudget;

/// The size of a gRPC message prefix: one byte for the compression flag, and four big-endian bytes for the length.
const PREFIX: usize = 5;

/// A message of up to this many bytes is not charged to the budget. The limit on concurrent requests already bounds the
/// total size of such messages.
const SMALL: usize = 16 << 10;

/// The size and memory limits for the request message of a unary call.
#[derive(Clone, Debug)]
pub struct MessageLimits {
    /// The maximum size of the message, in bytes.
    pub max_bytes: usize,
    /// The memory budget that all large request messages share.
    pub memory: ByteBudget,
    /// The tenant's own budget, which caps how much of `memory` that tenant can use. `None` means no cap.
    pub own_memory: Option<Arc<ByteBudget>>,
    /// Spare memory for when a few tenants hold all of `memory`: this tenant's small allowance, and the whole reserve.
    /// With it, tenants that announce large messages and never send them cannot block other tenants.
    pub reserve: Option<(Arc<ByteBudget>, ByteBudget)>,
}

/// A message's share of the memory budget. Hold it as long as the message exists.
pub(super) type MemoryShare = Arc<OnceLock<BudgetPermits>>;

/// The memory that is reserved for one message: in the tenant's own budget, if there is one, and in the common budget.
type BudgetPermits = (
    Option<(OwnedSemaphorePermit, Arc<ByteBudget>)>,
    OwnedSemaphorePermit,
);

type TakingShare = Pin<Box<dyn Future<Output = Option<BudgetPermits>> + Send>>;

/// Reserves `bytes` first in the tenant's own budget and then in the common budget. In this order, one tenant's
/// messages cannot fill the queue of the common budget.
async fn take_from(own: Option<Arc<ByteBudget>>, common: ByteBudget, bytes: usize) -> Option<BudgetPermits> {
    let own = match own {
        Some(own) => Some((ByteBudget::clone(&own).take(bytes).await?, own)),
        None => None,
    };
    Some((own, common.take(bytes).await?))
}

/// Reserves `bytes` for a request message, either in the common memory budget or in the spare budget `limits.reserve`,
/// whichever has room first.
async fn take_share(limits: MessageLimits, bytes: usize) -> Option<BudgetPermits> {
    let usual = take_from(limits.own_memory, limits.memory, bytes);
    let Some((own, reserve)) = limits.reserve else {
        return usual.await;
    };
    tokio::select! {
        biased;
        taken = usual => taken,
        taken = take_from(Some(own), reserve, bytes) => taken,
    }
}

/// The body of a unary call. It fails with `INVALID_ARGUMENT` when it has more than one message, or a message beyond
/// its limit. A large message waits for its share of the memory budget before the server reads it.
pub(super) struct OneMessage {
    body: Body,
    limits: MessageLimits,
    share: MemoryShare,
    prefix: [u8; PREFIX],
    received: usize,
    /// The pending reservation of memory, and the received bytes that are held back until it succeeds.
    waiting: Option<(TakingShare, Bytes)>,
}

impl OneMessage {
    /// Wraps `body` so that `limits` are enforced. If the message needs a memory reservation, the reservation is stored
    /// in `share`.
    pub(super) fn new(body: Body, limits: MessageLimits, share: MemoryShare) -> Self {
        OneMessage {
            body,
            limits,
            share,
            prefix: [0; PREFIX],
            received: 0,
            waiting: None,
        }
    }

    /// Checks the next received bytes against the limits. If they complete the prefix of a large message, returns the
    /// message's length; the caller must then reserve that much memory before passing the bytes on.
    fn receive(&mut self, bytes: &[u8]) -> Result<Option<usize>, Status> {
        let known = self.received >= PREFIX;
        if !known {
            let taken = bytes.len().min(PREFIX - self.received);
            self.prefix[self.received..][..taken].copy_from_slice(&bytes[..taken]);
        }
        self.received = self.received.saturating_add(bytes.len());
        if self.received < PREFIX {
            return Ok(None);
        }
        let [_, length @ ..] = self.prefix;
        // The cast is lossless, because `usize` has at least 32 bits on every platform with sockets.
        let length = u32::from_be_bytes(length) as usize;
        if length > self.limits.max_bytes {
            return Err(Status::invalid_argument(format!(
                "request of {length} bytes, the limit is {}",
                self.limits.max_bytes
            )));
        }
        if self.received > PREFIX + length {
            return Err(Status::invalid_argument(
                "a unary request has one message, this one has more",
            ));
        }
        Ok((!known && length > SMALL).then_some(length))
    }
}

impl http_body::Body for OneMessage {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.waiting.is_none() {
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                ended => return Poll::Ready(ended),
            };
            let bytes = match frame.into_data() {
                Ok(bytes) => bytes,
                Err(other) => return Poll::Ready(Some(Ok(other))),
            };
            match self.receive(&bytes) {
                Ok(None) => return Poll::Ready(Some(Ok(Frame::data(bytes)))),
                Ok(Some(length)) => {
                    let share = Box::pin(take_share(self.limits.clone(), length));
                    self.waiting = Some((share, bytes));
                }
                Err(refused) => return Poll::Ready(Some(Err(refused))),
            }
        }
        let Some((share, bytes)) = &mut self.waiting else {
            return Poll::Ready(None);
        };
        let share = ready!(share.as_mut().poll(cx));
        let bytes = std::mem::take(bytes);
        self.waiting = None;
        if let Some(share) = share {
            // `set` fails only if a share is already set, which cannot happen: a body reserves memory only once.
            let _ = self.share.set(share);
        }
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::stream;
    use http_body_util::{BodyExt, StreamBody};
    use tonic::Code;

    use super::*;

    fn message(length: usize) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&u32::try_from(length).unwrap().to_be_bytes());
        bytes.resize(PREFIX + length, 7);
        bytes
    }

    fn body(
        bytes: &[u8],
        piece: usize,
        max_bytes: usize,
        memory: &ByteBudget,
        share: &MemoryShare,
    ) -> OneMessage {
        let pieces: Vec<_> = bytes.chunks(piece).map(Bytes::copy_from_slice).collect();
        let frames = pieces.into_iter().map(Frame::data).map(Ok::<_, Status>);
        let pieces = Body::new(StreamBody::new(stream::iter(frames)));
        let memory = memory.clone();
        OneMessage::new(
            pieces,
            MessageLimits {
                max_bytes,
                memory,
                own_memory: None,
                reserve: None,
            },
            share.clone(),
        )
    }

    async fn read(body: &mut OneMessage) -> Result<Bytes, Status> {
        Ok(body.collect().await?.to_bytes())
    }

    #[test]
    fn a_message_within_its_limit_is_passed_on_unchanged() {
        let budget = ByteBudget::new(1 << 20);
        for length in [0, 1, 100, SMALL, SMALL + 1, 100_000] {
            for piece in [1, 2, 5, 6, 4096, usize::MAX] {
                let share = MemoryShare::default();
                let bytes = message(length);
                let mut body = body(&bytes, piece, 100_000, &budget, &share);
                let read = read(&mut body).now_or_never().unwrap().unwrap();
                assert!(read == bytes, "{length} bytes in pieces of {piece}");
                assert_eq!(share.get().is_some(), length > SMALL);
            }
        }
        assert_eq!(budget.free_kib(), 1024, "all shares are returned");
    }

    #[test]
    fn a_message_beyond_its_limit_is_refused_by_its_prefix() {
        let budget = ByteBudget::new(1 << 20);
        for piece in [1, 5, 100] {
            let announced = [0, 0, 0, 0, 101];
            let mut body = body(&announced, piece, 100, &budget, &MemoryShare::default());
            let status = read(&mut body).now_or_never().unwrap().unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument);
            assert_eq!(status.message(), "request of 101 bytes, the limit is 100");
        }
    }

    #[test]
    fn tenants_that_hold_all_memory_do_not_hold_up_another_one() {
        let memory = ByteBudget::new(400 << 10);
        let reserve = ByteBudget::new(400 << 10);
        let tenant = || MessageLimits {
            max_bytes: 50 << 10,
            memory: memory.clone(),
            own_memory: Some(Arc::new(ByteBudget::new(100 << 10))),
            reserve: Some((Arc::new(ByteBudget::new(50 << 10)), reserve.clone())),
        };
        let take = |limits: &MessageLimits| take_share(limits.clone(), 50 << 10).now_or_never().flatten();
        let silent = [(); 4].map(|()| tenant());
        let held = Vec::from_iter(
            silent
                .iter()
                .flat_map(|limits| std::iter::from_fn(|| take(limits))),
        );
        assert_eq!((held.len(), memory.free_kib()), (12, 0));
        let other = tenant();
        assert!((0..3).all(|_| take(&other).is_some()));
    }

    #[test]
    fn a_second_message_is_refused() {
        let budget = ByteBudget::new(1 << 20);
        for piece in [1, 5, 100] {
            let mut bytes = message(10);
            bytes.extend(message(0));
            let mut body = body(&bytes, piece, 100, &budget, &MemoryShare::default());
            let status = read(&mut body).now_or_never().unwrap().unwrap_err();
            assert_eq!(status.code(), Code::InvalidArgument);
        }
    }

    #[test]
    fn a_large_message_waits_for_its_share_of_the_memory() {
        let budget = ByteBudget::new(100 << 10);
        let bytes = message(60 << 10);
        let [first, second] = [MemoryShare::default(), MemoryShare::default()];
        let mut one = body(&bytes, 4096, 1 << 20, &budget, &first);
        let mut other = body(&bytes, 4096, 1 << 20, &budget, &second);
        let mut huge = body(
            &message(600 << 10),
            4096,
            1 << 20,
            &budget,
            &MemoryShare::default(),
        );
        assert!(read(&mut one).now_or_never().is_some());
        assert!(read(&mut other).now_or_never().is_none());
        drop(one);
        assert!(
            read(&mut other).now_or_never().is_none(),
            "the first message still exists"
        );
        drop(first);
        assert!(read(&mut other).now_or_never().is_some());
        assert!(read(&mut huge).now_or_never().is_none());
        drop((other, second));
        assert!(
            read(&mut huge).now_or_never().is_some(),
            "it takes the whole budget"
        );
    }
}
