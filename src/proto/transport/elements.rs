//! Counts the elements of a request before it is decoded.
//!
//! An empty element takes two bytes in a message and hundreds as a struct. So the limit on a request's bytes does not limit
//! the memory and the time that decoding takes.

use std::any::TypeId;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use crate::limits::MAX_WIDE_EXTENTS;
use crate::{blocks, dfs, v1};

/// The maximum number of operations or files in one request.
const MAX_ELEMENTS: usize = 1000;

/// The maximum total number of fields in the operations of a request, including the fields of their attributes. Each
/// part of a composed file and each extended attribute counts as a field.
const MAX_FIELDS: usize = 65_536;

/// Messages of up to this many bytes are not checked, because they cannot contain enough elements to do harm.
const SMALL: usize = 2 << 10;

/// Rejects an encoded message of type `M` that has too many elements. A malformed message passes this check, because
/// decoding rejects it afterwards.
pub(crate) fn check<M: 'static>(message: &[u8]) -> Result<(), Status> {
    let is = |request: TypeId| message.len() > SMALL && TypeId::of::<M>() == request;
    if is(TypeId::of::<v1::ChangeRequest>()) {
        check_count(message, 1, "operations")?;
        check_fields(values(message, 1))?;
    } else if is(TypeId::of::<v1::SessionRequest>()) {
        check_count(message, 3, "steps")?;
        check_fields(values(message, 3).flat_map(|step| values(step, 1)))?;
    } else if is(TypeId::of::<v1::LocateEachRequest>()) {
        check_count(message, 1, "files")?;
    } else if is(TypeId::of::<v1::Block>()) {
        check_count(message, 2, "locations")?;
        check_count(message, 8, "locations")?;
        check_extents(message)?;
    } else if is(TypeId::of::<blocks::WriteRequest>()) {
        check_count(message, 1, "blocks")?;
        check_locations(message)?;
    } else if is(TypeId::of::<dfs::WriteBlockRequest>()) {
        check_locations(message)?;
    }
    Ok(())
}

fn check_count(message: &[u8], tag: u32, what: &str) -> Result<(), Status> {
    match fields(message).filter(|field| field.0 == tag).count() {
        ..=MAX_ELEMENTS => Ok(()),
        count => Err(Status::invalid_argument(format!(
            "a request must have 1 to {MAX_ELEMENTS} {what}, has {count}"
        ))),
    }
}

/// Limits the extents in an encoded `Block`. Extents must be allowed, because `Block` is also the response of
/// `LocatePatched`, but they must not be nested.
fn check_extents(block: &[u8]) -> Result<(), Status> {
    let stored = || {
        values(block, 9)
            .flat_map(|extent| values(extent, 3))
            .flat_map(fields)
    };
    let has_too_many = values(block, 9).nth(MAX_WIDE_EXTENTS).is_some() || stored().nth(MAX_FIELDS).is_some();
    let all = values(block, 9)
        .flat_map(|extent| values(extent, 3))
        .chain([block]);
    let mut of_shards = all.flat_map(|block| values(block, 11)).flat_map(fields);
    if has_too_many
        || of_shards.nth(MAX_FIELDS.max(16 * MAX_WIDE_EXTENTS)).is_some()
        || stored().any(|(tag, _)| tag == 9)
    {
        return Err(Status::invalid_argument(format!(
            "a block can have {MAX_WIDE_EXTENTS} extents of stored blocks, with {MAX_FIELDS} fields together"
        )));
    }
    Ok(())
}

/// Limits the replica addresses in a write request to a DataServer. Field 1 of the request describes a block, and field
/// 2 of that block lists the addresses.
fn check_locations(request: &[u8]) -> Result<(), Status> {
    let blocks = fields(request).filter(|field| field.0 == 1);
    let mut locations = blocks
        .flat_map(|(_, block)| fields(block))
        .filter(|field| field.0 == 2);
    match locations.nth(MAX_FIELDS) {
        None => Ok(()),
        Some(_) => Err(Status::invalid_argument(format!(
            "a request can have {MAX_FIELDS} locations"
        ))),
    }
}

fn check_fields<'m>(operations: impl Iterator<Item = &'m [u8]>) -> Result<(), Status> {
    let mut all = operations.flat_map(fields).flat_map(|(kind, operation)| {
        fields(operation).flat_map(move |(tag, value)| {
            let attributes = if Some(tag) == attributes_in(kind) {
                value
            } else {
                &[]
            };
            std::iter::once(()).chain(fields(attributes).map(drop))
        })
    });
    match all.nth(MAX_FIELDS) {
        None => Ok(()),
        Some(()) => Err(Status::invalid_argument(format!(
            "the operations of a request can have {MAX_FIELDS} fields, parts and extended attributes together"
        ))),
    }
}

/// Returns the field number of `attributes` in an operation's message. `operation` is that message's field number in
/// `Operation`.
fn attributes_in(operation: u32) -> Option<u32> {
    match operation {
        1 | 12 | 24 | 36 => Some(4), // create, compose, create_special, rename_whiteout
        4 | 26 | 35 => Some(2),      // set_attributes, set_inode, create_unnamed
        11 => Some(6),               // finalize
        16 => Some(5),               // put
        _ => None,
    }
}

/// Returns the encoded value of each field in `message` whose field number is `tag`.
fn values(message: &[u8], tag: u32) -> impl Iterator<Item = &[u8]> {
    fields(message).filter_map(move |(found, value)| (found == tag).then_some(value))
}

/// Iterates over the fields of an encoded message. Yields each field number with the field's bytes, which are empty
/// unless the field is length-delimited.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        if message.is_empty() {
            return None;
        }
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
            return Some((tag, &[][..]));
        }
        let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
        Some((tag, message.split_off(..length)?))
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use v1::operation::Operation;

    use super::*;

    fn passes<M: Message + 'static>(message: M) -> bool {
        check::<M>(&message.encode_to_vec()).is_ok()
    }

    fn change(operation: Operation, count: usize) -> v1::ChangeRequest {
        let operation = Some(operation);
        v1::ChangeRequest {
            operations: vec![v1::Operation { operation }; count],
            atomic: false,
        }
    }

    #[test]
    fn a_request_has_a_thousand_elements() {
        for (count, expected) in [(1000, true), (1001, false)] {
            let operation = Operation::Delete(v1::Delete::default());
            assert_eq!(passes(change(operation, count)), expected);
            let file = v1::LocateRequest {
                contents: true,
                ..Default::default()
            };
            let files = vec![file; count];
            assert_eq!(passes(v1::LocateEachRequest { files }), expected);
            let block = v1::Block {
                locations: vec!["a".to_owned(); count],
                ..Default::default()
            };
            assert_eq!(passes(block), expected);
        }
    }

    #[test]
    fn a_block_has_extents_of_stored_blocks_only() {
        let with = |stored: v1::Block, count| {
            let extent = v1::Extent {
                stored: Some(stored),
                ..Default::default()
            };
            v1::Block {
                extents: vec![extent; count],
                ..Default::default()
            }
        };
        let stored = |count| v1::Block {
            locations: vec!["localhost:8001".to_owned(); count],
            ..Default::default()
        };
        assert!(passes(with(stored(33), MAX_WIDE_EXTENTS)));
        assert!(!passes(with(stored(33), MAX_WIDE_EXTENTS + 1)));
        assert!(!passes(with(stored(1000), MAX_WIDE_EXTENTS)));
        assert!(!passes(with(with(stored(33), 1), 9)));
    }

    #[test]
    fn the_attributes_of_every_operation_count_and_content_does_not() {
        macro_rules! with {
            ($attributes:ident: $($kind:ident)*) => {
                [$(Operation::$kind(v1::$kind { attributes: $attributes.clone(), ..Default::default() })),*]
            };
        }
        for (names, expected) in [(MAX_FIELDS - 1, true), (MAX_FIELDS, false)] {
            let attributes = Some(v1::AttributeChange {
                remove_extended: vec![String::new(); names],
                ..Default::default()
            });
            let of_mounts = with!(attributes: CreateSpecial SetInode CreateUnnamed RenameWhiteout);
            let others = with!(attributes: Create SetAttributes Finalize Compose Put);
            for operation in others.into_iter().chain(of_mounts) {
                assert_eq!(passes(change(operation, 1)), expected);
            }
        }
        let put = v1::Put {
            content: [8, 0].repeat(8 << 10).into(),
            ..Default::default()
        };
        assert!(passes(change(Operation::Put(put), 60)));
    }
}
