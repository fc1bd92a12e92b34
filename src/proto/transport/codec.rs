//! The gRPC codec of all MinFS services. It differs from prost's codec in how it answers a message that cannot be
//! decoded.
//!
//! Prost's codec answers `INTERNAL`, which clients take for a server error and retry. An invalid request is the
//! client's fault, so this codec answers `INVALID_ARGUMENT`. If field 1 is not valid UTF-8, the error quotes it,
//! because field 1 is the path in the requests of the legacy protocol. `build.rs` puts [`ContractCodec`] into the
//! generated code.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The codec for protobuf messages.
#[derive(Clone, Copy, Debug)]
pub struct ContractCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for ContractCodec<T, U> {
    fn default() -> Self {
        ContractCodec(PhantomData)
    }
}

impl<T, U> Codec for ContractCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ContractEncoder<T>;
    type Decoder = ContractDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ContractEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ContractDecoder(PhantomData)
    }
}

/// The encoder of [`ContractCodec`].
#[derive(Clone, Copy, Debug)]
pub struct ContractEncoder<T>(PhantomData<T>);

/// Appends the bytes of `message` to `buf`.
pub fn encode(message: &impl Message, buf: &mut EncodeBuf<'_>) {
    // Reserve the full length first, because a growing buffer would copy the message's block data several times.
    let length = message.encoded_len();
    buf.reserve(length);
    // Encode into a plain slice: writing single bytes to it is much faster than writing them to `buf`, which calls
    // `memcpy` for each.
    // SAFETY: only initialized bytes are written to the slice.
    let mut rest = unsafe { buf.chunk_mut()[..length].as_uninit_slice_mut() };
    message.encode_raw(&mut rest);
    let written = length - rest.len();
    // SAFETY: `encode_raw` has initialized the first `written` bytes of the slice.
    unsafe { buf.advance_mut(written) };
}

impl<T: Message> Encoder for ContractEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(&message, buf);
        Ok(())
    }
}

/// The decoder of [`ContractCodec`].
#[derive(Clone, Copy, Debug)]
pub struct ContractDecoder<U>(PhantomData<U>);

impl<U: Message + Default + 'static> Decoder for ContractDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // This does not copy the bytes.
        let bytes = buf.copy_to_bytes(buf.remaining());
        crate::transport::elements::check::<U>(&bytes)?;
        match U::decode(bytes.clone()) {
            Ok(message) => Ok(Some(message)),
            Err(error) => Err(refused(bytes, &error)),
        }
    }
}

/// The status for a message that cannot be decoded.
pub fn refused(message: Bytes, error: &prost::DecodeError) -> Status {
    Status::invalid_argument(match first_text(message) {
        Some(text) if std::str::from_utf8(&text).is_err() => format!("not UTF-8: {}", rendered(&text)),
        Some(_) | None => format!("malformed request: {error}"),
    })
}

/// The bytes of field 1, if it is a text field.
fn first_text(mut message: Bytes) -> Option<Bytes> {
    let mut found = None;
    while message.has_remaining() {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        if tag == 1 && wire_type == WireType::LengthDelimited {
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            if length > message.remaining() {
                return None;
            }
            // If field 1 occurs several times, protobuf uses its last value. But invalid UTF-8 in an earlier value also
            // makes decoding fail, so return that value at once.
            let text = message.split_to(length);
            if std::str::from_utf8(&text).is_err() {
                return Some(text);
            }
            found = Some(text);
        } else {
            skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        }
    }
    found
}

/// Escapes a text and shortens it, because the status is sent in a header.
fn rendered(text: &[u8]) -> String {
    const SHOWN: usize = 256;
    let shown = &text[..text.len().min(SHOWN)];
    let escaped = String::from_utf8_lossy(shown).escape_debug().to_string();
    if text.len() > SHOWN {
        format!("{escaped}… ({} bytes)", text.len())
    } else {
        escaped
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::dfs::{CreateNodeRequest, DeleteNodeRequest};

    fn refusal<M: Message + Default + std::fmt::Debug>(bytes: &[u8]) -> Status {
        let error = M::decode(bytes).unwrap_err();
        let status = refused(Bytes::copy_from_slice(bytes), &error);
        assert_eq!(status.code(), Code::InvalidArgument);
        status
    }

    #[test]
    fn the_message_names_a_path_that_is_not_utf8() {
        let status = refusal::<CreateNodeRequest>(b"\x0a\x05/a/\xffb");
        assert_eq!(status.message(), "not UTF-8: /a/\u{fffd}b");
    }

    #[test]
    fn the_path_is_found_after_other_fields() {
        let status = refusal::<DeleteNodeRequest>(b"\x10\x01\x0a\x02/\xc3");
        assert_eq!(status.message(), "not UTF-8: /\u{fffd}");
    }

    #[test]
    fn a_long_path_is_shortened() {
        let mut bytes = vec![0x0a, 0xff, 0x1f];
        bytes.extend(std::iter::repeat_n(0xff, 0xfff));
        let status = refusal::<CreateNodeRequest>(&bytes);
        assert!(
            status.message().ends_with("… (4095 bytes)"),
            "{}",
            status.message()
        );
        assert!(status.message().len() < 1000);
    }

    #[test]
    fn other_malformed_messages_are_invalid_arguments() {
        for bytes in [
            &b"\x0a\x09/a"[..],
            b"\xff",
            b"\x0b",
            b"\x0a\x02/a\x08",
            b"\x08\x01",
        ] {
            let status = refusal::<CreateNodeRequest>(bytes);
            assert!(
                status.message().starts_with("malformed request: "),
                "{}",
                status.message()
            );
        }
    }
}
