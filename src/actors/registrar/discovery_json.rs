//! The formats of the values in etcd: the record of a MetaServer, which clients read, and the address that a DataServer
//! writes.
//!
//! Clients find the address by searching for the text `"addr":"`. So a record is compact JSON with its fields in a
//! fixed order, and clearing another node's `is_leader` leaves all other bytes unchanged.

use minfs_proto::transport::address::{HostPort, InvalidAddress};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The value of the `role` field in every MetaServer's record.
pub const ROLE: &str = "metaServer";

/// A MetaServer's record under [`META_SERVERS`](minfs_etcd::META_SERVERS). The order of the fields is the order on the
/// wire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's name: `meta-9090`.
    pub id: String,
    /// The `host:port` at which clients reach the node.
    pub addr: String,
    /// When the node registered, in RFC 3339 format.
    pub register_at: String,
    /// Always [`ROLE`].
    pub role: String,
    /// Whether the node believes that it is the leader.
    pub is_leader: bool,
    /// The newest Raft term in which the node knew a leader. Records of the earlier Go server lack this field, and
    /// count as term 0.
    #[serde(default)]
    pub term: u64,
    /// The address for current clients of a secured cluster. It is set only if `addr` is the port for old clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_addr: Option<String>,
}

impl NodeRecord {
    /// The value to put into etcd.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("a struct of strings and numbers is JSON")
    }

    /// Reads a value from etcd.
    ///
    /// # Errors
    /// Fails if the value is not JSON, or lacks a field.
    pub fn decode(value: &[u8]) -> Result<NodeRecord, serde_json::Error> {
        serde_json::from_slice(value)
    }
}

/// The part of a MetaServer's record that says who leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct LeaderClaim {
    pub is_leader: bool,
    pub term: u64,
}

impl LeaderClaim {
    /// Extracts the claim from a record. A value that cannot be parsed counts as no claim in term 0, so it is ignored.
    pub fn read(value: &[u8]) -> LeaderClaim {
        serde_json::from_slice(value).unwrap_or_default()
    }
}

/// Returns the record `value` with `is_leader` set to false, or `None` if `value` is not a record. All other bytes are
/// preserved, whichever version of the server wrote them.
pub(super) fn without_claim(value: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Borrowed<'a> {
        #[serde(borrow)]
        is_leader: &'a RawValue,
    }
    let text = std::str::from_utf8(value).ok()?;
    let claim = serde_json::from_str::<Borrowed>(text).ok()?.is_leader.get();
    // The raw value is borrowed from `text`, so its address gives its position there.
    let from = claim.as_ptr() as usize - text.as_ptr() as usize;
    Some([&text[..from], "false", &text[from + claim.len()..]].concat())
}

/// Why a DataServer's value has no address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadAddress {
    /// The value is not UTF-8, or is JSON without a usable `addr`.
    #[error("neither host:port nor JSON with an addr")]
    Unreadable,
    /// The value contains an address that is not a valid `host:port`.
    #[error(transparent)]
    Invalid(#[from] InvalidAddress),
}

/// Reads a DataServer's value: a bare `host:port`, or JSON with an `addr`. Gives `host:port`.
///
/// # Errors
/// Fails if the value has neither of these forms, or if the address lacks a host or a port.
pub fn data_server_addr(value: &[u8]) -> Result<String, BadAddress> {
    #[derive(Deserialize)]
    struct Record {
        addr: String,
    }
    let text = std::str::from_utf8(value)
        .map_err(|_| BadAddress::Unreadable)?
        .trim();
    let addr = if text.starts_with('{') {
        serde_json::from_str::<Record>(text)
            .map_err(|_| BadAddress::Unreadable)?
            .addr
    } else {
        text.to_owned()
    };
    HostPort::parse(&addr)?;
    Ok(addr)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> NodeRecord {
        NodeRecord {
            new_addr: None,
            id: "meta-9090".into(),
            addr: "localhost:9090".into(),
            register_at: "2026-01-02T03:04:05Z".into(),
            role: ROLE.into(),
            is_leader: true,
            term: 7,
        }
    }

    const GOLDEN: &str = r#"{"id":"meta-9090","addr":"localhost:9090","register_at":"2026-01-02T03:04:05Z","role":"metaServer","is_leader":true,"term":7}"#;

    #[test]
    fn a_record_is_written_as_the_clients_read_it() {
        assert_eq!(record().encode(), GOLDEN);
        // Find the address by a text search, as the Java SDK does.
        let from = GOLDEN.find(r#""addr":""#).unwrap() + r#""addr":""#.len();
        let addr = &GOLDEN[from..from + GOLDEN[from..].find('"').unwrap()];
        assert_eq!(addr, "localhost:9090");
        assert!(chrono::DateTime::parse_from_rfc3339(&record().register_at).is_ok());
    }

    #[test]
    fn a_record_is_read_back() {
        assert_eq!(NodeRecord::decode(GOLDEN.as_bytes()).unwrap(), record());
        assert!(NodeRecord::decode(b"localhost:9090").is_err());
    }

    #[test]
    fn a_record_of_the_first_server_is_of_term_0() {
        let old = GOLDEN.replace(r#","term":7"#, "");
        assert_eq!(
            NodeRecord::decode(old.as_bytes()).unwrap(),
            NodeRecord { term: 0, ..record() }
        );
        assert_eq!(
            LeaderClaim::read(old.as_bytes()),
            LeaderClaim {
                is_leader: true,
                term: 0
            }
        );
    }

    #[test]
    fn what_is_no_record_claims_nothing() {
        for value in [
            "",
            "[]",
            "true",
            "localhost:9090",
            r#"{"is_leader":"yes"}"#,
            r#"{"term":-1}"#,
            "{",
        ] {
            assert_eq!(
                LeaderClaim::read(value.as_bytes()),
                LeaderClaim::default(),
                "{value}"
            );
        }
        assert_eq!(LeaderClaim::read(&[0xff]), LeaderClaim::default());
    }

    #[test]
    fn clearing_a_claim_changes_nothing_else() {
        assert_eq!(
            without_claim(GOLDEN.as_bytes()).unwrap(),
            GOLDEN.replace(r#""is_leader":true"#, r#""is_leader":false"#)
        );
        // This record has a different field order, spaces, unknown fields, and the text `is_leader` inside a string.
        let foreign = r#"{ "note":"\"is_leader\":true", "is_leader" : true , "weight": 1.50, "addr":"h:1" }"#;
        assert_eq!(
            without_claim(foreign.as_bytes()).unwrap(),
            r#"{ "note":"\"is_leader\":true", "is_leader" : false , "weight": 1.50, "addr":"h:1" }"#
        );
        assert_eq!(without_claim(b"localhost:9090"), None);
        assert_eq!(without_claim(b"{}"), None);
    }

    #[test]
    fn a_data_server_states_its_address_bare_or_in_json() {
        for (value, addr) in [
            ("10.0.0.1:8001", "10.0.0.1:8001"),
            ("  ds-1.local:8001\n", "ds-1.local:8001"),
            ("[::1]:8001", "[::1]:8001"),
            (
                r#"{"id":"ds-1","addr":"0.0.0.0:8001","register_at":"2026-01-02T03:04:05Z"}"#,
                "0.0.0.0:8001",
            ),
            (r#"{ "addr" : "h:1" }"#, "h:1"),
        ] {
            assert_eq!(data_server_addr(value.as_bytes()).as_deref(), Ok(addr));
        }
    }

    #[test]
    fn a_malformed_data_server_is_refused() {
        for value in [
            "",
            "host",
            "host:",
            ":80",
            "host:0",
            "host:65536",
            "host:+1",
            "a b:1",
            "::1:80",
            "http://h:1",
        ] {
            assert_eq!(
                data_server_addr(value.as_bytes()),
                Err(BadAddress::Invalid(InvalidAddress(value.into())))
            );
        }
        for value in [&b"{"[..], b"{}", br#"{"addr":1}"#, &[0xff, 0xfe]] {
            assert_eq!(data_server_addr(value), Err(BadAddress::Unreadable));
        }
    }
}
