//! The records of imported versions.

use minfs_proto::objects::imported::{IMPORTED, Imported};

use super::*;
use crate::domain::formats::WITH_IMPORTS;

/// Returns a bucket in which `k` has two versions, of 1 and 2 bytes, that both claim the id `former`.
fn with_two_claims(format: u32) -> Bucket {
    let mut bucket = Bucket::new(format);
    bucket.apply(setting("/b", VERSIONING, Some("Enabled")));
    for size in [1, 2] {
        let mut put = of_size("/b/k", size);
        let Op::Client(ClientOp::Put { attributes, .. }) = &mut put else {
            panic!("{put:?}")
        };
        *attributes = extended(IMPORTED, Some("0 5 memo former"));
        bucket.apply(put);
    }
    bucket
}

#[test]
fn a_former_id_means_the_oldest_version_that_claims_it() {
    let mut bucket = with_two_claims(WITH_IMPORTS);
    bucket.apply(delete_version("k", "former", false));
    assert_eq!(bucket.sizes("k"), [Some(2)]);
}

#[test]
fn a_record_gets_the_stamp_of_its_version_and_ends_with_it() {
    let mut bucket = with_two_claims(WITH_IMPORTS);
    let entry = find(&bucket.storage, "/b/k").unwrap();
    let record = &entry.attributes.extended[IMPORTED];
    assert_eq!(
        *record,
        format!("{:020} 5 memo former", entry.since.0).into_bytes()
    );
    assert_eq!(Imported::parse(record, entry.since.0 + 1), None);
    bucket.apply(of_size("/b/k", 3));
    assert!(
        find(&bucket.storage, "/b/k")
            .unwrap()
            .attributes
            .extended
            .is_empty()
    );
}

#[test]
fn an_older_format_treats_a_record_like_any_attribute() {
    let mut bucket = with_two_claims(WITH_IMPORTS - 1);
    assert_eq!(
        find(&bucket.storage, "/b/k").unwrap().attributes.extended[IMPORTED],
        b"0 5 memo former"
    );
    assert!(
        bucket
            .refusal(delete_version("k", "former", false))
            .contains("not found")
    );
}
