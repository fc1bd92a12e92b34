//! The fuzz targets of this crate. `minfs::fuzzing` explains them.

use crate::callers::tickets::{Operation, TicketKeys, TicketOffice, WriteLimit, ticket_to_write};
use crate::{Token, TokenLimit};

type Target = fn(&[u8]);

/// All targets, by name.
pub const TARGETS: [(&str, Target); 2] = [("token", token), ("ticket", ticket)];

const SECRET: &str = "no seed is made with this secret";

/// Checks that a token survives formatting and parsing, even with an arbitrary path as its limit, and that no fuzzer
/// input passes as a validly signed token.
fn token(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if let Ok(token) = text.parse::<Token>() {
        assert!(!token.is_made_with(SECRET));
        assert_eq!(token.to_string().parse(), Ok(token));
    }
    let path = text[..text.floor_char_boundary(1000)].to_owned();
    let made = Token::new("anna", "K1", SECRET).narrow(TokenLimit::Below(path));
    let read: Token = made.to_string().parse().expect("a new token can be read");
    assert!(read == made && read.is_made_with(SECRET));
}

/// Checks that no modification lets a ticket allow more. The input is tried as a ticket itself. Because the fuzzer
/// cannot guess an HMAC, the input is also combined with a real ticket by XOR.
fn ticket(data: &[u8]) {
    const BLOCK: u64 = 7;
    let office = TicketOffice::with_secret(SECRET.as_bytes(), &[]);
    let period = office.period().expect("the office has a secret");
    let keys = TicketKeys::needed();
    keys.replace(office.keys_for("ds-1"));
    let signers = ["ds-1", "ds-2"].map(|id| office.key(id, period).expect("the office has a secret"));
    let real = crate::callers::tickets::ticket(&[Operation::Read], BLOCK, period, &signers);
    assert!(keys.check(&real, Operation::Read, BLOCK).is_ok());
    for (ticket, may_read) in [(data.to_vec(), false), (changed(&real, data), true)] {
        for operation in [Operation::Read, Operation::Write, Operation::Delete] {
            let is_allowed = keys.check(&ticket, operation, BLOCK).is_ok();
            assert!(!is_allowed || may_read && operation == Operation::Read);
            assert!(keys.check(&ticket, operation, BLOCK + 1).is_err());
        }
        let renewed = office.recognize(&ticket, BLOCK, ["ds-1", "ds-2"]);
        assert!(renewed.is_none_or(|operations| may_read && operations == [Operation::Read]));
    }
    let limit = WriteLimit {
        bytes: 100,
        writer: 5,
    };
    let real = ticket_to_write(limit, BLOCK, period, &signers);
    assert_eq!(keys.check_write(&real, BLOCK).ok(), Some(Some(limit)));
    let found = keys.check_write(&changed(&real, data), BLOCK);
    assert!(found.ok().is_none_or(|found| found == Some(limit)));
}

/// Returns `real` XOR `change`. The result has the length of `change`.
fn changed(real: &[u8], change: &[u8]) -> Vec<u8> {
    let real = real.iter().chain(std::iter::repeat(&0));
    change.iter().zip(real).map(|(a, b)| a ^ b).collect()
}

#[cfg(test)]
include!("../../../fuzz/replay.rs");
