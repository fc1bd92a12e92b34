//! [`AsyncRead`] and [`AsyncSeek`] for [`Opened`].
//!
//! The first read after a seek asks only for the chunks that it needs. Each further request asks for [`GROWTH`] times as much. So
//! random reads move few bytes, and a sequential reader soon has one long stream.

use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::stream::BoxStream;
use minfs_proto::blocks::CHUNK;
use tokio::io::{AsyncRead, AsyncSeek, ReadBuf};

use super::Opened;
use crate::files::TransferError;

const GROWTH: u64 = 4;

/// The read position of an [`Opened`], and the read-ahead state from that position on.
#[derive(Default)]
pub(super) struct Cursor {
    position: u64,
    /// The bytes that have been received but not returned yet. They start at `position`.
    buffer: Bytes,
    /// The stream of the bytes that follow `buffer`. The mutex is never locked; it only makes the cursor `Sync`.
    stream: Option<Mutex<BoxStream<'static, Result<Bytes, TransferError>>>>,
    /// The size of the most recent request, in bytes.
    window: u64,
    /// The checksum of the file up to the end of `buffer`, if all of that was read in order.
    crc32c: Option<u32>,
}

impl Opened {
    /// Refills the buffer if it is empty. `wanted` is the number of bytes that the caller wants to read. The position
    /// must be before the end of the file.
    fn poll_fill(&mut self, context: &mut Context<'_>, wanted: u64) -> Poll<Result<(), TransferError>> {
        let position = self.cursor.position;
        while self.cursor.buffer.is_empty() {
            let mut stream = self.cursor.stream.take().unwrap_or_else(|| {
                self.cursor.window = self.cursor.window.saturating_mul(GROWTH).max(wanted);
                let end = position
                    .saturating_add(self.cursor.window)
                    .checked_next_multiple_of(CHUNK as u64);
                Mutex::new(self.stream(position..end.unwrap_or(u64::MAX)))
            });
            let next = stream
                .get_mut()
                .unwrap_or_else(PoisonError::into_inner)
                .poll_next_unpin(context);
            // After an error, the next read begins a new stream.
            if matches!(next, Poll::Pending | Poll::Ready(Some(Ok(_)))) {
                self.cursor.stream = Some(stream);
            }
            let Some(bytes) = ready!(next).transpose()? else {
                continue;
            };
            let before = if position == 0 {
                Some(0)
            } else {
                self.cursor.crc32c
            };
            let crc32c = before.map(|before| crc32c::crc32c_append(before, &bytes));
            if let Some(crc32c) = crc32c.filter(|_| position + bytes.len() as u64 == self.node().size) {
                self.file.check(crc32c)?;
            }
            (self.cursor.buffer, self.cursor.crc32c) = (bytes, crc32c);
        }
        Poll::Ready(Ok(()))
    }
}

/// The source of an error is a [`TransferError`]. Damaged content has the kind [`io::ErrorKind::InvalidData`].
impl AsyncRead for Opened {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if into.remaining() > 0 && self.cursor.position < self.node().size {
            ready!(self.poll_fill(context, into.remaining() as u64))?;
            let length = into.remaining().min(self.cursor.buffer.len());
            into.put_slice(&self.cursor.buffer.split_to(length));
            self.cursor.position += length as u64;
        }
        Poll::Ready(Ok(()))
    }
}

/// Seeking sends no request. After a seek past the end of the file, reads return no bytes.
impl AsyncSeek for Opened {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(distance) => self.node().size.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.cursor.position.checked_add_signed(distance),
        };
        let invalid = || {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "a seek to a negative or too large position",
            )
        };
        let position = position.ok_or_else(invalid)?;
        let cursor = &mut self.cursor;
        match position.checked_sub(cursor.position) {
            Some(skipped) if skipped <= cursor.buffer.len() as u64 => cursor.buffer.advance(skipped as usize),
            Some(_) | None => *cursor = Cursor::default(),
        }
        cursor.position = position;
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.cursor.position))
    }
}
