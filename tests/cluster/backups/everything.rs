//! A backup of `minfs server` holds everything, also when it is encrypted and made on a schedule.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use minfs_client::{Client, Options, Source};
use tempfile::TempDir;

use super::{NO_CLUSTER, Operator, files_in, text};
use crate::files::patched_files::file::PatchedFile;
use crate::single_server::standalone::{Standalone, turn};
use crate::support::cluster::EVENTUALLY;
use crate::support::minfs::got;
use crate::support::skip::root_or_skip;
use crate::support::wait::until;

const KEY_FILE: &str = "MINFS_BACKUP_KEY_FILE";

const PUT_VERSIONS: &str = "
s3.create_bucket(Bucket='photos')
s3.put_bucket_versioning(Bucket='photos', VersioningConfiguration={'Status': 'Enabled'})
for body in [b'first' * 9000, b'second']:
    s3.put_object(Bucket='photos', Key='secret-name', Body=body, ContentType='image/png', Metadata={'by': 'anna'})";

const GET_VERSIONS: &str = "
versions = s3.list_object_versions(Bucket='photos')['Versions']
found = [s3.get_object(Bucket='photos', Key='secret-name', VersionId=version['VersionId']) for version in versions]
assert [one['Body'].read() for one in found] == [b'second', b'first' * 9000]
assert all((one['ContentType'], one['Metadata']) == ('image/png', {'by': 'anna'}) for one in found)";

/// A start that ends at once.
#[track_caller]
fn start_is_refused(data: &Path, more: &[&str], why: &str) {
    let output = Standalone::command(data).args(more).output().unwrap();
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(why),
        "{output:?}"
    );
}

#[tokio::test]
async fn one_server_comes_back_from_its_encrypted_backup_alone() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let [data, new, place, key, wrong, token, out] =
        ["data", "new", "place", "key", "wrong", "token", "out"].map(|name| dir.path().join(name));
    fs::create_dir(&place).unwrap();
    fs::write(&key, "correct horse\n").unwrap();
    fs::write(&wrong, "correct house\n").unwrap();
    let server = Standalone::start(&data, &[]);
    let operator = Operator::of(&server.server);
    let place = text(&place);
    server.python(PUT_VERSIONS);
    let then = operator.put("/home", 1, [10, 100_000]);
    let client = Client::connect(Source::servers(&server.server).unwrap(), Options::default())
        .await
        .unwrap();
    operator.ends(0, &["snapshot", "create", "monday"]);
    let patched = PatchedFile::of_all_kinds(&client, "/home/patched").await;
    let mut sparse = PatchedFile::put(&client, "/sparse", 10).await;
    sparse.write_far_behind(1 << 36, b"secret-content").await;
    for line in [
        "rm /home/0/file-1",
        "chmod 2750 /home/0",
        "chown 12:34 /home/0/file-0",
        "ln -s ../nowhere /home/link",
        "quota /home --bytes 99000000",
        "user add bert",
        "user grant bert read /home",
        &format!("user token bert --to {}", text(&token)),
    ] {
        operator.ends(0, &line.split(' ').collect::<Vec<_>>());
    }
    let facts = |operator: &Operator| {
        ["ls -lR /", "quota /home", "user list", "snapshot list"]
            .map(|line| operator.ends(0, &line.split(' ').collect::<Vec<_>>()))
    };
    let plain = TempDir::new().unwrap();
    operator.says(
        0,
        "need the cluster's secrets.key",
        &["backup", "create", "--with-content", text(plain.path())],
    );
    let before = facts(&operator);
    drop(server);

    // A backup is due at the start, before the DataServer is ready.
    let schedule = format!("backup: {{ to: {place}, key_file: {} }}\n", text(&key));
    fs::write(
        data.join("config.yaml"),
        fs::read_to_string(data.join("config.yaml")).unwrap() + &schedule,
    )
    .unwrap();
    let server = Standalone::start(&data, &[]);
    let listed = until("a backup is made", EVENTUALLY, async || {
        client.backups().await.ok()?.backups.pop()
    })
    .await;
    assert!(
        listed.has_content && listed.encrypted && listed.unreadable_files == 0,
        "{listed:?}"
    );
    let create = ["backup", "create", "--with-content"];
    operator.says(11, "is encrypted", &create);
    operator
        .clone()
        .with(KEY_FILE, &wrong)
        .says(11, "wrong key", &create);
    drop(server);
    fs::remove_dir_all(&data).unwrap();
    for file in files_in(place.as_ref()) {
        let bytes = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        assert!(
            ["secret-name", "secret-content", "firstfirst", "bert"]
                .iter()
                .all(|word| !bytes.contains(word)),
            "{file:?}"
        );
    }

    start_is_refused(&new, &["--restore", place], "is encrypted");
    start_is_refused(
        &new,
        &["--restore", place, "--key-file", text(&wrong)],
        "wrong key",
    );
    let restore = ["--restore", place, "--key-file", text(&key)];
    let server = Standalone::start(&new, &restore);
    let operator = Operator::of(&server.server);
    assert_eq!(facts(&operator), before);
    operator.ends(0, &["fsck"]);
    server.python(GET_VERSIONS);
    assert!(got(&server.server, "/home/patched") == patched.bytes);
    let bert = operator.clone().with("MINFS_TOKEN_FILE", &token);
    bert.ends(0, &["stat", "/home/0"]);
    bert.ends(11, &["mkdir", "/home/new"]);
    operator.put("/new", 2, [100_000]);
    drop(server);
    start_is_refused(&new, &restore, "has data already");
    Operator::of(&Standalone::start(&new, &[]).server).ends(0, &["fsck", "/home"]);

    let nobody = Operator::of(NO_CLUSTER).with(KEY_FILE, &key);
    nobody.ends(0, &["backup", "extract", place, "/", text(&out)]);
    assert!(fs::read(out.join("home/patched")).unwrap() == patched.bytes);
    let sparse = fs::File::open(out.join("sparse")).unwrap();
    let mut end = [0; 14];
    sparse.read_exact_at(&mut end, 1 << 36).unwrap();
    assert!(end == *b"secret-content" && sparse.metadata().unwrap().blocks() < 1000);
    assert_eq!(
        fs::read_link(out.join("home/link")).unwrap(),
        Path::new("../nowhere")
    );
    assert_eq!(out.join("home/patched").metadata().unwrap().mtime(), 1000);
    if root_or_skip() {
        let folder = out.join("home/0").metadata().unwrap();
        let file = out.join("home/0/file-0").metadata().unwrap();
        assert_eq!((folder.mode() & 0o7777, file.uid(), file.gid()), (0o2750, 12, 34));
    }
    nobody.says(4, "exists", &["backup", "extract", place, "/home", text(&out)]);
    nobody.says(
        3,
        "not found",
        &["backup", "extract", place, "/home/0/file-1", text(&out)],
    );
    let monday = out.join("monday");
    nobody.ends(
        0,
        &[
            "backup",
            "extract",
            "--snapshot",
            "monday",
            place,
            "/home",
            text(&monday),
        ],
    );
    assert_eq!(super::tree_of(&monday), then);
    nobody.ends(0, &["backup", "extract", place, "/home/patched", text(&monday)]);
    assert!(fs::read(monday.join("patched")).unwrap() == patched.bytes);
}

#[test]
fn copies_and_epochs_of_a_cluster_share_a_place_and_never_mix_their_blocks() {
    let _turn = turn();
    let dir = TempDir::new().unwrap();
    let [original, copy, restored, other, place] =
        ["original", "copy", "restored", "other", "place"].map(|name| dir.path().join(name));
    fs::create_dir(&place).unwrap();
    let place = text(&place);
    let server = Standalone::start(&original, &[]);
    let common = Operator::of(&server.server).put("/common", 1, [100_000, 3_000_000]);
    let (first, _) = Operator::of(&server.server).back_up(place);
    drop(server);
    crate::support::cluster::copy_directory(&original, &copy);
    // The original and its copy give the same numbers to blocks of the same sizes.
    let sites: [(_, &[&str]); 3] = [
        (&original, &[]),
        (&copy, &[]),
        (&restored, &["--restore", &first]),
    ];
    for (seed, (data, more)) in (2..).zip(sites) {
        let server = Standalone::start(data, more);
        let operator = Operator::of(&server.server);
        let own = operator.put("/own", seed, [1000, 100_000]);
        let (backup, copied) = operator.back_up(place);
        assert_eq!(copied, 101_000);
        assert_eq!(
            [&own, &common],
            ["/own", "/common"]
                .map(|path| operator.extracted(0, &backup, path))
                .each_ref()
        );
    }
    let server = Standalone::start(&other, &[]);
    let operator = Operator::of(&server.server);
    operator.says(
        2,
        "use another place",
        &["backup", "create", "--with-content", place],
    );
    operator.says(5, "the backup is of cluster", &["backup", "repair", place]);
    assert_eq!(
        operator.json(0, &["snapshot", "list"])["snapshots"],
        serde_json::json!([])
    );
}
