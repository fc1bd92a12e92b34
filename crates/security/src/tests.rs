//! TLS between two ends in this process: who is accepted, and who is not.

mod https;
mod revocation;

use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const YEAR: Duration = Duration::from_hours(365 * 24);

/// A CA in a directory of its own.
struct Cluster {
    _dir: TempDir,
    authority: Authority,
}

fn identity(role: Role, name: &str) -> Identity {
    Identity {
        role,
        name: name.to_owned(),
    }
}

impl Cluster {
    fn new() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path()).unwrap();
        Cluster { _dir: dir, authority }
    }

    fn issue(&self, role: Role, name: &str) -> PathBuf {
        self.issue_for(role, name, YEAR)
    }

    fn issue_for(&self, role: Role, name: &str, valid: Duration) -> PathBuf {
        self.authority.issue(&identity(role, name), &[], valid).unwrap()
    }

    fn tls(&self, mode: Mode, role: Role, name: &str) -> Tls {
        open(mode, self.issue(role, name))
    }
}

fn open(tls: Mode, dir: PathBuf) -> Tls {
    Tls::open(&Settings { tls, dir }).unwrap()
}

/// Opens a connection on which the client sends a byte and gets it back. Returns the client's result, and the caller
/// that the server has identified.
async fn connect(client: &Tls, expected: Expected, server: &Tls) -> (Result<bool, String>, Option<Caller>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = server.clone();
    let serving = tokio::spawn(async move {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            let Ok((mut stream, caller)) = server.accept(socket).await else {
                continue;
            };
            let mut byte = [0];
            if stream.read_exact(&mut byte).await.is_ok() && byte == *b"P" {
                stream.write_all(&byte).await.unwrap();
                return caller;
            }
        }
    });
    let seen = async {
        let mut stream = client
            .connect(&expected, "127.0.0.1", || TcpStream::connect(address))
            .await?;
        stream.write_all(b"P").await?;
        stream.read_exact(&mut [0]).await?;
        Ok::<_, std::io::Error>(matches!(stream, Stream::Tls(_)))
    };
    let seen = seen.await.map_err(|error| error.to_string());
    let caller = match seen {
        Ok(_) => Some(serving.await.unwrap()),
        Err(_) => {
            serving.abort();
            None
        }
    };
    (seen, caller)
}

fn meta(name: &str) -> Expected {
    Expected {
        role: Role::MetaServer,
        name: Some(name.to_owned()),
    }
}

#[tokio::test]
async fn both_ends_know_each_other() {
    let cluster = Cluster::new();
    let server = cluster.tls(Mode::Required, Role::MetaServer, "meta-1");
    let client = cluster.tls(Mode::Required, Role::DataServer, "ds-1");
    let (encrypted, caller) = connect(&client, meta("meta-1"), &server).await;
    assert_eq!(encrypted, Ok(true));
    assert_eq!(caller.unwrap().identity, Some(identity(Role::DataServer, "ds-1")));
}

#[tokio::test]
async fn another_server_than_the_expected_one_is_refused() {
    let cluster = Cluster::new();
    let client = cluster.tls(Mode::Required, Role::User, "ann");
    for (role, name, why) in [
        (
            Role::MetaServer,
            "meta-2",
            "metaserver meta-2 answers at 127.0.0.1, and not metaserver meta-1",
        ),
        (Role::DataServer, "meta-1-ds", "dataserver meta-1-ds answers"),
        // A user's certificate is not valid for a server at all.
        (Role::User, "meta-1", "invalid peer certificate"),
    ] {
        let server = cluster.tls(Mode::Required, role, name);
        let (seen, _) = connect(&client, meta("meta-1"), &server).await;
        assert!(seen.as_ref().unwrap_err().contains(why), "{seen:?}");
    }
    let other = Cluster::new().tls(Mode::Required, Role::MetaServer, "meta-1");
    let (seen, _) = connect(&client, meta("meta-1"), &other).await;
    assert!(seen.as_ref().unwrap_err().contains("UnknownIssuer"), "{seen:?}");
}

#[tokio::test]
async fn the_error_about_an_expired_server_names_the_clock() {
    let cluster = Cluster::new();
    let expired = cluster.issue_for(Role::MetaServer, "meta-1", Duration::ZERO);
    let client = cluster.tls(Mode::Required, Role::User, "ann");
    let (seen, _) = connect(&client, meta("meta-1"), &open(Mode::Required, expired)).await;
    let why = seen.unwrap_err();
    assert!(why.contains("has expired, or the clock"), "{why}");
}

#[tokio::test]
async fn clients_with_an_expired_or_foreign_certificate_are_refused() {
    let cluster = Cluster::new();
    let server = cluster.tls(Mode::Required, Role::MetaServer, "meta-1");
    let expired = cluster.issue_for(Role::User, "old", Duration::ZERO);
    let (seen, _) = connect(&open(Mode::Required, expired), meta("meta-1"), &server).await;
    assert!(
        seen.as_ref().unwrap_err().contains("CertificateExpired"),
        "{seen:?}"
    );

    // This client trusts the cluster's CA, but its own certificate comes from another CA.
    let other = Cluster::new();
    let foreign = other.issue(Role::User, "ann");
    let trusted = cluster.issue(Role::User, "bob").join("ca.pem");
    std::fs::copy(trusted, foreign.join("ca.pem")).unwrap();
    let (seen, _) = connect(&open(Mode::Required, foreign), meta("meta-1"), &server).await;
    assert!(seen.is_err(), "{seen:?}");
}

#[tokio::test]
async fn optional_takes_what_the_other_end_can_do() {
    let cluster = Cluster::new();
    let of = |mode, name| match mode {
        Mode::Off => Tls::off(),
        mode => cluster.tls(mode, Role::MetaServer, name),
    };
    for (client, server, encrypted) in [
        (Mode::Off, Mode::Optional, false),
        (Mode::Optional, Mode::Off, false),
        (Mode::Optional, Mode::Optional, true),
        (Mode::Optional, Mode::Required, true),
        (Mode::Required, Mode::Optional, true),
    ] {
        let (seen, caller) = connect(&of(client, "meta-2"), meta("meta-1"), &of(server, "meta-1")).await;
        assert_eq!(seen, Ok(encrypted), "{client} to {server}");
        let caller = caller.unwrap();
        assert_eq!(
            (caller.identity.is_some(), caller.must_encrypt),
            (encrypted, false)
        );
    }
    let (_, caller) = connect(&Tls::off(), meta("meta-1"), &of(Mode::Required, "meta-1")).await;
    assert!(caller.unwrap().must_encrypt, "its requests are refused");
    let (seen, _) = connect(&of(Mode::Required, "meta-2"), meta("meta-1"), &Tls::off()).await;
    assert!(seen.is_err(), "{seen:?}");
}

#[tokio::test]
async fn a_wrong_server_is_not_asked_again_without_encryption() {
    let cluster = Cluster::new();
    let client = cluster.tls(Mode::Optional, Role::MetaServer, "meta-2");
    let other = Cluster::new().tls(Mode::Optional, Role::MetaServer, "meta-1");
    let (seen, _) = connect(&client, meta("meta-1"), &other).await;
    assert!(seen.is_err(), "{seen:?}");
}

#[tokio::test]
async fn a_certificate_with_hosts_is_only_for_these() {
    let cluster = Cluster::new();
    let client = cluster.tls(Mode::Required, Role::User, "ann");
    for (hosts, accepted) in [
        (vec![], true),
        (vec!["127.0.0.1", "ds.example"], true),
        (vec!["ds.example"], false),
    ] {
        let hosts: Vec<String> = hosts.into_iter().map(str::to_owned).collect();
        let dir = cluster
            .authority
            .issue(&identity(Role::DataServer, "ds-1"), &hosts, YEAR)
            .unwrap();
        let server = open(Mode::Required, dir);
        let (seen, _) = connect(&client, Expected::any(Role::DataServer), &server).await;
        assert_eq!(seen.is_ok(), accepted, "{hosts:?}: {seen:?}");
    }
}

#[tokio::test]
async fn a_renewed_certificate_is_used_for_the_next_connection() {
    let cluster = Cluster::new();
    let server = cluster.tls(Mode::Required, Role::MetaServer, "meta-1");
    let before = server.expires().unwrap();
    let renewed = cluster.issue_for(Role::MetaServer, "meta-1", YEAR * 2);
    assert!(server.expires().unwrap() > before);
    // The server loads neither a key that does not match its certificate, nor the certificate of another identity.
    let other = cluster.issue(Role::MetaServer, "meta-2");
    std::fs::copy(other.join("node.key"), renewed.join("node.key")).unwrap();
    let client = cluster.tls(Mode::Required, Role::User, "ann");
    assert_eq!(connect(&client, meta("meta-1"), &server).await.0, Ok(true));
    std::fs::copy(other.join("node.pem"), renewed.join("node.pem")).unwrap();
    assert_eq!(server.identity(), Some(identity(Role::MetaServer, "meta-1")));
}

#[test]
fn a_server_starts_only_with_its_own_certificate() {
    let cluster = Cluster::new();
    let with = |role, name: &str, dir: PathBuf| {
        let settings = Settings {
            tls: Mode::Required,
            dir,
        };
        Tls::open_server(&settings, role, Some(name))
            .map(drop)
            .map_err(|error| error.to_string())
    };
    let dir = cluster.issue(Role::MetaServer, "meta-1");
    assert_eq!(with(Role::MetaServer, "meta-1", dir.clone()), Ok(()));
    for (role, name) in [(Role::MetaServer, "meta-2"), (Role::DataServer, "meta-1")] {
        let error = with(role, name, dir.clone()).unwrap_err();
        assert!(
            error.contains("is the certificate of metaserver meta-1"),
            "{error}"
        );
    }
    std::fs::remove_file(dir.join("node.pem")).unwrap();
    let error = with(Role::MetaServer, "meta-1", dir.clone()).unwrap_err();
    assert!(
        error.contains("cannot read") && error.contains("node.pem"),
        "{error}"
    );
    std::fs::remove_file(dir.join("node.key")).unwrap();
    let error = with(Role::MetaServer, "meta-1", dir).unwrap_err();
    assert!(
        error.contains("minfs security issue metaserver meta-1"),
        "{error}"
    );
}

#[test]
fn a_ca_and_the_directories_of_others_are_never_replaced() {
    use std::os::unix::fs::PermissionsExt;
    let cluster = Cluster::new();
    let dir = cluster.issue(Role::User, "ann");
    let root = dir.parent().unwrap();
    std::assert_matches!(Authority::create(root).err(), Some(IssueError::Exists(_)));
    for secret in [root.join("ca.key"), dir.join("node.key")] {
        let mode = std::fs::metadata(&secret).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{}", secret.display());
    }
    let taken = cluster
        .authority
        .issue(&identity(Role::DataServer, "ann"), &[], YEAR);
    std::assert_matches!(taken, Err(IssueError::Taken { .. }));
    for name in ["", "..", "../x", "a/b", ".x", "a b", "ä"] {
        let issued = cluster.authority.issue(&identity(Role::User, name), &[], YEAR);
        std::assert_matches!(issued, Err(IssueError::Name(_)), "{name}");
    }
    let wrong_host = cluster
        .authority
        .issue(&identity(Role::User, "bob"), &["a b".to_owned()], YEAR);
    std::assert_matches!(wrong_host, Err(IssueError::Name(_)));
}
