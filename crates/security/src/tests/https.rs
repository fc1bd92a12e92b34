//! The certificates of a single server, and those of a public CA.

use std::fs;
use std::time::SystemTime;

use ring::digest::{SHA256, digest};

use super::*;
use crate::pki::certificates::{CERTIFICATE, KEY};

const DAY: Duration = Duration::from_hours(24);

fn own_authority(secret: u8) -> String {
    let authority = OwnAuthority::new(&Secrets::new(vec![secret; 32]).unwrap()).unwrap();
    authority.pem().to_owned()
}

#[test]
fn the_ca_of_a_secret_is_the_same_in_every_release() {
    let fingerprint = hex(digest(&SHA256, own_authority(1).as_bytes()).as_ref());
    assert_eq!(
        fingerprint,
        "53eb3db21b290e4de65842a7f8fdc36727e1d60d92b83bc12423e196e0ccecd9"
    );
    assert_ne!(own_authority(1), own_authority(2));
}

#[test]
fn a_public_certificate_gives_way_only_to_one_that_works() {
    let cluster = Cluster::new();
    let now = SystemTime::now();
    let issue = |host: &str, valid| {
        let identity = identity(Role::Gateway, "s3");
        cluster
            .authority
            .issue(&identity, &[host.to_owned()], valid)
            .unwrap()
    };
    let dir = issue("old.example.com", 90 * DAY);
    let public = PublicCertificate::watch(dir.join(CERTIFICATE), dir.join(KEY));
    let problem = |after_days: u32| public.problem(now + after_days * DAY).unwrap_or_default();
    assert_eq!(problem(75), "");
    assert!(problem(77).ends_with("expires soon: renew it"));
    assert!(problem(91).ends_with("has expired: renew it"));

    let is_kept = |cause: &str| {
        public.load(SystemTime::now());
        assert!(problem(0).contains(cause), "{}", problem(0));
        assert!(public.config(Some("old.example.com")).is_some() && public.check().is_ok());
    };
    issue("new.example.com", Duration::ZERO);
    is_kept("has expired");
    let whole = fs::read(dir.join(CERTIFICATE)).unwrap();
    fs::write(dir.join(CERTIFICATE), &whole[..200]).unwrap();
    is_kept("cut off");
    fs::copy(dir.join("ca.pem"), dir.join(CERTIFICATE)).unwrap();
    is_kept("names no host");
    let nameless = rcgen::generate_simple_self_signed([]).unwrap();
    fs::write(dir.join(CERTIFICATE), nameless.cert.pem()).unwrap();
    fs::write(dir.join(KEY), nameless.signing_key.serialize_pem()).unwrap();
    is_kept("the certificate names no host");
    fs::remove_file(dir.join(KEY)).unwrap();
    is_kept("cannot read");
    fs::remove_file(dir.join(CERTIFICATE)).unwrap();

    // If a renewal is for the wrong host name, both the old and the new name keep working.
    issue("new.example.com", 90 * DAY);
    is_kept("lacks the name old.example.com");
    assert!(public.config(Some("new.example.com")).is_some());

    // A certificate with a lifetime of six days must not count as overdue from its first day.
    issue("old.example.com", 6 * DAY);
    public.load(SystemTime::now());
    assert_eq!(problem(4), "");
    assert!(public.config(Some("new.example.com")).is_none());
}
