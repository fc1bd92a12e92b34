//! Tests what a ticket allows, and that a modified ticket is refused.

use tonic::Code;

use super::*;

fn office(secret: u8) -> TicketOffice {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(SECRET), [secret; SECRET_BYTES]).unwrap();
    TicketOffice::open(dir.path(), &[]).unwrap()
}

/// A ticket of `office` for two DataServers.
fn ticket_of(office: &TicketOffice, operations: &[Operation], block: u64, period: u32) -> Vec<u8> {
    let keys = ["ds-1", "ds-2"].map(|id| office.key(id, period).unwrap());
    ticket(operations, block, period, &keys)
}

fn keys_of(office: &TicketOffice, data_server: &str) -> TicketKeys {
    let keys = TicketKeys::needed();
    keys.replace(office.keys_for(data_server));
    keys
}

#[test]
fn a_ticket_is_valid_for_its_block_operations_and_data_servers_only() {
    let office = office(1);
    let now = office.period().unwrap();
    let ticket = ticket_of(&office, &[Operation::Read, Operation::Write], 7, now);
    let refused = |id, ticket: &[u8], operation, block| {
        keys_of(&office, id)
            .check(ticket, operation, block)
            .err()
            .map(|status| status.code())
    };
    for id in ["ds-1", "ds-2"] {
        assert_eq!(refused(id, &ticket, Operation::Read, 7), None);
        assert_eq!(refused(id, &ticket, Operation::Write, 7), None);
        assert_eq!(
            refused(id, &ticket, Operation::Delete, 7),
            Some(Code::PermissionDenied)
        );
        assert_eq!(
            refused(id, &ticket, Operation::Read, 8),
            Some(Code::PermissionDenied)
        );
    }
    assert_eq!(
        refused("ds-3", &ticket, Operation::Read, 7),
        Some(Code::PermissionDenied)
    );
    for wrong in [&[][..], &ticket[..4]] {
        assert_eq!(
            refused("ds-1", wrong, Operation::Read, 7),
            Some(Code::Unauthenticated)
        );
    }
    for byte in 0..HEAD + TAG {
        let mut altered = ticket.clone();
        altered[byte] ^= 4;
        assert!(
            refused("ds-1", &altered, Operation::Read, 7).is_some(),
            "byte {byte}"
        );
    }
    assert!(refused("ds-1", &ticket[..HEAD + TAG - 1], Operation::Read, 7).is_some());
}

#[test]
fn a_ticket_expires_and_another_cluster_has_other_keys() {
    let office = office(1);
    let now = office.period().unwrap();
    let read = [Operation::Read];
    let keys = keys_of(&office, "ds-1");
    for (made, refused) in [
        (now, None),
        (now - 1, None),
        (now - 2, Some(Code::Unauthenticated)),
    ] {
        let status = keys
            .check(&ticket_of(&office, &read, 7, made), Operation::Read, 7)
            .err();
        assert_eq!(
            status.map(|status| status.code()),
            refused,
            "{} periods ago",
            now - made
        );
    }
    let foreign = ticket_of(&self::office(2), &read, 7, now);
    assert_eq!(
        keys.check(&foreign, Operation::Read, 7).unwrap_err().code(),
        Code::PermissionDenied
    );
    let none_yet = TicketKeys::needed().check(&foreign, Operation::Read, 7);
    assert_eq!(none_yet.unwrap_err().code(), Code::Unavailable);
    assert!(TicketKeys::not_needed().check(&[], Operation::Delete, 7).is_ok());
}

#[test]
fn a_ticket_also_expires_at_a_data_server_that_gets_no_new_keys() {
    let office = office(1);
    let then = office.period().unwrap() - 2;
    let keys = TicketKeys::needed();
    keys.replace([(then, office.key_bytes("ds-1", then).unwrap().as_ref().to_vec())]);
    let ticket = ticket_of(&office, &[Operation::Read], 7, then);
    let refused = keys.check(&ticket, Operation::Read, 7).unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
}

#[test]
fn only_a_recent_ticket_for_the_same_block_is_recognized() {
    let office = office(1);
    let now = office.period().unwrap();
    let all = [Operation::Read, Operation::Write];
    let old = ticket_of(&office, &all, 7, now - RENEWABLE);
    assert_eq!(office.recognize(&old, 7, ["ds-9", "ds-2"]), Some(all.to_vec()));
    assert_eq!(office.recognize(&old, 7, ["ds-9"]), None);
    assert_eq!(office.recognize(&old, 8, ["ds-1"]), None);
    let older = ticket_of(&office, &all, 7, now - RENEWABLE - 1);
    assert_eq!(office.recognize(&older, 7, ["ds-1"]), None);
    assert_eq!(office.recognize(&[], 7, ["ds-1"]), None);
}

const ONE_BYTE: WriteLimit = WriteLimit { bytes: 1, writer: 77 };

/// A ticket to write block 7 at two DataServers.
fn limited(office: &TicketOffice) -> Vec<u8> {
    let now = office.period().unwrap();
    let keys = ["ds-1", "ds-2"].map(|id| office.key(id, now).unwrap());
    ticket_to_write(ONE_BYTE, 7, now, &keys)
}

#[test]
fn no_change_of_a_ticket_removes_or_raises_its_limit() {
    let office = office(1);
    let ticket = limited(&office);
    let keys = keys_of(&office, "ds-2");
    assert_eq!(keys.check_write(&ticket, 7).unwrap(), Some(ONE_BYTE));
    assert!(keys.check(&ticket, Operation::Read, 7).is_ok());
    assert!(keys.check_write(&ticket, 8).is_err());
    assert!(keys_of(&office, "ds-3").check_write(&ticket, 7).is_err());
    for length in 0..=ticket.len() {
        let cut = &ticket[..length];
        let flipped = (0..length * 8).map(|bit| {
            let mut flipped = cut.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        });
        for changed in flipped.chain([cut.to_vec(), [cut, &[0xff; LIMIT]].concat()]) {
            if let Ok(limit) = keys.check_write(&changed, 7) {
                assert_eq!(limit, Some(ONE_BYTE), "{changed:?}");
            }
        }
    }
}

#[test]
fn a_limited_ticket_is_renewable_and_a_servers_ticket_has_no_limit() {
    let office = office(1);
    let ticket = limited(&office);
    let now = office.period().unwrap();
    let both = [Operation::Read, Operation::Write];
    assert_eq!(office.recognize(&ticket, 7, ["ds-1"]), Some(both.to_vec()));
    let unlimited = ticket_of(&office, &both, 7, now);
    assert_eq!(keys_of(&office, "ds-1").check_write(&unlimited, 7).unwrap(), None);
}
