//! Revoked certificates: on new connections and on open ones, at both ends.

use std::fs;
use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose};

use super::*;

/// Both ends of an open connection.
struct Open {
    client: Stream,
    server: Stream,
}

impl Open {
    async fn new(client: &Tls, server: &Tls) -> Open {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepted = async { server.accept(listener.accept().await.unwrap().0).await };
        let expected = meta("meta-1");
        let connected = client.connect(&expected, "127.0.0.1", || TcpStream::connect(address));
        let (client, server) = tokio::join!(connected, accepted);
        Open {
            client: client.unwrap(),
            server: server.unwrap().0,
        }
    }

    /// Sends a byte there and back.
    async fn is_used(&mut self) -> std::io::Result<()> {
        self.client.write_all(b"P").await?;
        self.server.read_exact(&mut [0]).await?;
        self.server.write_all(b"P").await?;
        self.client.read_exact(&mut [0]).await.map(drop)
    }
}

async fn is_accepted(client: &Tls, server: &Tls) -> bool {
    connect(client, meta("meta-1"), server).await.0.is_ok()
}

#[tokio::test]
async fn a_revoked_certificate_is_refused_also_on_open_connections() {
    for stolen in [identity(Role::User, "ann"), identity(Role::MetaServer, "meta-1")] {
        let cluster = Cluster::new();
        let server = cluster.tls(Mode::Required, Role::MetaServer, "meta-1");
        let [ann, bob] = ["ann", "bob"].map(|name| cluster.tls(Mode::Required, Role::User, name));
        // This is the identity's second certificate, so two must be revoked.
        let dir = cluster.issue(stolen.role, &stolen.name);
        let mut connections = [Open::new(&ann, &server).await, Open::new(&bob, &server).await];
        for open in &mut connections {
            open.is_used().await.unwrap();
        }
        let revoked = cluster.authority.revoke(&stolen).unwrap();
        assert_eq!((revoked.certificates, revoked.may_have_more), (2, false));
        // The holder of the stolen certificate would ignore the revocation list.
        fs::remove_file(dir.join("crl.pem")).unwrap();
        let is_user = stolen.role == Role::User;
        let [of_ann, of_bob] = &mut connections;
        assert!(of_ann.is_used().await.is_err());
        assert!(of_ann.is_used().await.is_err(), "it stays refused");
        assert_eq!(of_bob.is_used().await.is_ok(), is_user);
        assert!(!is_accepted(&ann, &server).await);
        assert_eq!(is_accepted(&bob, &server).await, is_user);

        cluster.issue(stolen.role, &stolen.name);
        assert!(is_accepted(&ann, &server).await && is_accepted(&bob, &server).await);
    }
}

#[tokio::test]
async fn a_list_that_cannot_be_used_changes_nothing_and_prevents_a_start() {
    let cluster = Cluster::new();
    let server_dir = cluster.issue(Role::MetaServer, "meta-1");
    let server = open(Mode::Required, server_dir.clone());
    let ann = cluster.tls(Mode::Required, Role::User, "ann");
    let bob = cluster.tls(Mode::Required, Role::User, "bob");
    cluster.authority.revoke(&identity(Role::User, "ann")).unwrap();
    let list = server_dir.join("crl.pem");
    let valid = text(&server_dir, "crl.pem");
    assert!(!is_accepted(&ann, &server).await);

    let other = Cluster::new();
    let foreign = other.issue(Role::User, "ann");
    other.authority.revoke(&identity(Role::User, "ann")).unwrap();
    let foreign = text(&foreign, "crl.pem");
    for (lists, why) in [
        (String::new(), "has no revocation list"),
        (valid[..valid.len() / 2].to_owned(), "crl.pem"),
        (valid.repeat(2), "two lists of one CA"),
        (foreign.clone(), "no trusted CA"),
        (valid.clone() + &foreign, "no trusted CA"),
    ] {
        fs::write(&list, lists).unwrap();
        assert!(!is_accepted(&ann, &server).await, "{why}");
        assert!(is_accepted(&bob, &server).await, "{why}");
        let settings = Settings {
            tls: Mode::Required,
            dir: server_dir.clone(),
        };
        let error = Tls::open(&settings).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
    fs::remove_file(&list).unwrap();
    assert!(
        !is_accepted(&ann, &server).await,
        "a missing list revokes what it did"
    );
}

fn text(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap()
}

#[tokio::test]
async fn each_ca_has_a_list_of_its_own_and_can_be_removed() {
    let old = Cluster::new();
    let new = Cluster::new();
    let ann = identity(Role::User, "ann");
    let [old_ann, old_bob] = ["ann", "bob"].map(|name| old.issue(Role::User, name));
    let new_ann = new.issue(Role::User, "ann");
    let server_dir = new.issue(Role::MetaServer, "meta-1");
    let new_ca = text(&server_dir, "ca.pem");
    let both = new_ca.clone() + &text(&old_ann, "ca.pem");
    for dir in [&old_ann, &old_bob, &new_ann, &server_dir, &new.authority.dir] {
        fs::write(dir.join("ca.pem"), &both).unwrap();
    }
    let server = open(Mode::Required, server_dir.clone());
    let [old_ann, old_bob, new_ann] = [old_ann, old_bob, new_ann].map(|dir| open(Mode::Required, dir));
    old.authority.revoke(&ann).unwrap();
    let old_list = text(&old.authority.dir, "crl.pem");
    for dir in [&server_dir, &new.authority.dir] {
        fs::write(dir.join("crl.pem"), &old_list).unwrap();
    }
    assert!(!is_accepted(&old_ann, &server).await);
    assert!(is_accepted(&new_ann, &server).await, "its CA has no list");
    new.authority.revoke(&ann).unwrap();
    assert!(!is_accepted(&old_ann, &server).await, "the other list stays");
    assert!(!is_accepted(&new_ann, &server).await);

    let mut of_bob = Open::new(&old_bob, &server).await;
    of_bob.is_used().await.unwrap();
    let new_list = text(&server_dir, "crl.pem").replace(&old_list, "");
    fs::write(server_dir.join("crl.pem"), new_list).unwrap();
    of_bob.is_used().await.expect("its CA must not lose its list");
    fs::write(server_dir.join("ca.pem"), new_ca).unwrap();
    assert!(of_bob.is_used().await.is_err(), "its CA is gone");
}

#[tokio::test]
async fn cas_below_the_trusted_one_have_lists_and_are_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let params = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    };
    let key = || KeyPair::generate().unwrap();
    let root = CertifiedIssuer::self_signed(params("root"), key()).unwrap();
    let middle = CertifiedIssuer::signed_by(params("middle"), key(), &root).unwrap();
    let [root, middle] = [("root", root), ("middle", middle)].map(|(name, ca)| {
        let dir = dir.path().join(name);
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("ca.pem"), ca.pem()).unwrap();
        fs::write(dir.join("ca.key"), ca.key().serialize_pem()).unwrap();
        Authority::open(&dir).unwrap()
    });
    let issue = |role, name| {
        let dir = middle.issue(&identity(role, name), &[], YEAR).unwrap();
        let chain = text(&dir, "node.pem") + &text(&middle.dir, "ca.pem");
        fs::write(dir.join("node.pem"), chain).unwrap();
        fs::copy(root.dir.join("ca.pem"), dir.join("ca.pem")).unwrap();
        open(Mode::Required, dir)
    };
    let server = issue(Role::MetaServer, "meta-1");
    let [ann, bob] = ["ann", "bob"].map(|name| issue(Role::User, name));
    assert!(is_accepted(&ann, &server).await);
    let revoked = middle.revoke(&identity(Role::User, "ann")).unwrap();
    assert!(
        revoked.may_have_more,
        "nobody knows what this CA has made elsewhere"
    );
    assert!(!is_accepted(&ann, &server).await && is_accepted(&bob, &server).await);
    root.revoke_file(&middle.dir.join("ca.pem")).unwrap();
    let lists = text(&middle.dir, "crl.pem") + &text(&root.dir, "crl.pem");
    fs::write(middle.dir.join("meta-1/crl.pem"), lists).unwrap();
    assert!(!is_accepted(&bob, &server).await);
}

#[test]
fn only_known_certificates_are_revoked_and_by_their_ca() {
    let cluster = Cluster::new();
    let ann = identity(Role::User, "ann");
    let bob = identity(Role::User, "bob");
    let dir = cluster.issue(Role::User, "ann");
    for unknown in [&bob, &identity(Role::DataServer, "ann")] {
        let revoked = cluster.authority.revoke(unknown);
        std::assert_matches!(revoked, Err(IssueError::NotIssued(_)));
    }
    let error = Cluster::new()
        .authority
        .revoke_file(&dir.join("node.pem"))
        .unwrap_err();
    assert!(error.to_string().contains("another CA has made it"), "{error}");

    // Without `issued.pem`, the CA knows only the latest certificate.
    cluster.issue(Role::User, "ann");
    fs::remove_file(cluster.authority.dir.join("issued.pem")).unwrap();
    let revoked = cluster.authority.revoke(&ann).unwrap();
    assert_eq!((revoked.certificates, revoked.may_have_more), (1, true));
}

#[tokio::test]
async fn files_count_whole_however_an_editor_saved_them() {
    type Save = fn(&str) -> Vec<u8>;
    let saves: [Save; 3] = [
        |text| text.replace("-----BEGIN", "\u{feff}-----BEGIN").trim_end().into(),
        |text| format!("  {}", text.replace('\n', "\r\n  ")).into(),
        |text| {
            format!("\u{feff}{text}")
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect()
        },
    ];
    for save in saves {
        let ours = Cluster::new();
        let theirs = Cluster::new();
        let dir = &ours.authority.dir;
        let other = &theirs.authority.dir;
        let server_dir = ours.issue(Role::MetaServer, "meta-1");
        let [ann, bob, cy] = ["ann", "bob", "cy"].map(|name| {
            let own = ours.issue(Role::User, name);
            // Without `node.pem` in the CA's directory, only `issued.pem` knows the certificate.
            let moved = tempfile::tempdir().unwrap();
            fs::rename(own, moved.path()).unwrap();
            (open(Mode::Required, moved.path().to_owned()), moved)
        });
        theirs.issue(Role::User, "dan");
        ours.authority.revoke(&identity(Role::User, "ann")).unwrap();
        theirs.authority.revoke(&identity(Role::User, "dan")).unwrap();
        for name in ["ca.pem", "crl.pem"] {
            let both = save(&(text(dir, name) + &text(other, name)));
            fs::write(dir.join(name), &both).unwrap();
            fs::write(server_dir.join(name), both).unwrap();
        }
        for (dir, name) in [
            (dir, "ca.key"),
            (dir, "issued.pem"),
            (&server_dir, "node.pem"),
            (&server_dir, "node.key"),
        ] {
            fs::write(dir.join(name), save(&text(dir, name))).unwrap();
        }
        let server = open(Mode::Required, server_dir);
        assert!(!is_accepted(&ann.0, &server).await && is_accepted(&bob.0, &server).await);

        let authority = Authority::open(dir).unwrap();
        authority.issue(&identity(Role::User, "bob"), &[], YEAR).unwrap();
        let revoked = authority.revoke(&identity(Role::User, "bob")).unwrap();
        assert_eq!((revoked.certificates, revoked.may_have_more), (2, false));
        assert!(text(dir, "crl.pem").contains(&text(other, "crl.pem")));
        assert!(!is_accepted(&ann.0, &server).await && !is_accepted(&bob.0, &server).await);
        assert!(is_accepted(&cy.0, &server).await);
    }
}
