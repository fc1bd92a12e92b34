//! What the commands print with `--json`, and their exit codes, against a real cluster.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::Command;

use minfs_client::Session;
use minfs_security::Secrets;
use serde_json::Value;

use super::{Facts, assert_kept, broken};
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, minfs};
use crate::support::wait::until;

const FILE: &str = "json.txt";

/// Fields whose texts scripts compare.
const WORDS: [&str; 5] = [".kind", ".type", ".ended_by", ".right", ".verdict"];

/// Each line is a command, and the name of its facts: add lines, and change none. DataServers rewrite a joined file at
/// some time, which gives it an MD5, so no command shows one.
const FILES: &str = "\
    mkdir -p /d/e
    mkdir /d
    touch /d/empty
    put tree/large /d/f
    put tree/small /d/f
    put missing /d/g
    put tree/small /d/m1
    put tree/small /d/m2
    append tree/small /edited
    truncate -s 3 /edited
    join /edited /edited /joined
    ln -s f /d/link
    chmod 600 /d/f
    chown 1:1 /d/f
    quota /d --bytes 1000000 --files 100
    snapshot create then
    snapshot list
    mv /d/m2 /d/moved
    rm /d/moved
    rm /d/empty /d/missing
    rm /d
    ls /d
    ls -R /d
    ls /d /d/f
    ls --deleted /d
    find /d --name f
    rm --dry-run /d/f
    stat /d
    stat /d/f
    stat /d/link
    stat /missing
    stat relative
    mount /missing tree
    mounts
    mounts --end 1
    log /d/f
    restore /d/moved
    restore --at then /d --to /then
    restore --in-place --dry-run --at then /d
    snapshot delete then
    du /d
    df
    get /d/f got
    get /d/m* tree/below
    cp -r tree minfs:/tree
    cp -r minfs:/tree copied
    cp -r minfs:/tree minfs:/copied
    cp tree/small missing minfs:/copied
    sync -n --delete tree minfs:/d
    sync --delete tree minfs:/then
    public --on /tree
    public /tree/small
    public
    public --off /tree
    profile set work --endpoint https://localhost:1
    profile list
    profile delete work
    share --endpoint https://localhost:1 /tree/small
    completions bash
    frobnicate";

const OPERATORS: &str = "\
    leader
    cluster
    cluster --verify
    replicas /tree/large
    replicas --set 3 /tree/large
    fsck
    fsck --deep /tree
    fsck --allow-mass-delete
    init-cluster --dir new h1 h2 h3
    ready 1
    security init
    security issue user anna
    security revoke user anna
    user add --groups 7 anna
    user grant anna read /d
    user key --to key anna
    user token --to token anna
    token narrow --to narrow --read-only
    user list
    user keys anna
    user revoke anna /d
    user delete anna
    apply setup.yaml
    erasure
    erasure off
    encryption
    encryption require
    encryption optional
    encrypt --encryption-key-file missing tree encrypted
    replace-disk disk
    replace-disk tree
    node list";

/// The documents of commands with their exit codes, by the command's name.
type Documents = BTreeMap<String, (i32, Value)>;

struct Script {
    servers: String,
    dir: PathBuf,
    documents: Documents,
}

impl Script {
    fn command(&self, line: &str) -> Command {
        let mut command = minfs(&self.servers, &["--json"]);
        command.args(line.split(' ')).current_dir(&self.dir);
        command
            .env("XDG_CONFIG_HOME", &self.dir)
            .env("MINFS_ACCESS_KEY", "anna")
            .env("MINFS_SECRET_KEY", "a-secret-of-anna");
        if line.starts_with("token") {
            command.env("MINFS_TOKEN_FILE", "token");
        }
        command
    }

    /// Runs the command `name`, with `value` in the place of `$`.
    fn run(&mut self, name: &str, value: &str) -> &Value {
        let output = self.command(&name.replace('$', value)).output().unwrap();
        let document = serde_json::from_slice(&output.stdout);
        let document = document.unwrap_or_else(|error| panic!("{name}: {error}: {output:?}"));
        self.documents
            .insert(name.to_owned(), (output.status.code().unwrap(), document));
        &self.documents[name].1
    }

    fn run_all(&mut self, lines: &str) {
        for line in lines.lines() {
            self.run(line.trim(), "");
        }
    }

    /// `s3` or `console`.
    fn start_gateway(&mut self, name: &str) {
        let mut command = self.command(&format!("{name} --listen 127.0.0.1:0"));
        let mut gateway = command.spawn().unwrap();
        let line = BufReader::new(gateway.stdout.take().unwrap()).lines().next();
        gateway.kill().unwrap();
        gateway.wait().unwrap();
        let document = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
        self.documents.insert(name.to_owned(), (0, document));
    }

    /// The first line of `watch`, for a new file.
    fn watch(&mut self) {
        let name = "watch /watched";
        done(&self.servers, &["mkdir", "/watched"]);
        let mut watch = self.command(name).spawn().unwrap();
        let mut remarks = BufReader::new(watch.stderr.take().unwrap()).lines();
        assert!(remarks.any(|line| line.unwrap().contains("watching")));
        done(&self.servers, &["touch", "/watched/file"]);
        let line = BufReader::new(watch.stdout.take().unwrap()).lines().next();
        watch.kill().unwrap();
        watch.wait().unwrap();
        let document = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
        self.documents.insert(name.to_owned(), (0, document));
    }
}

async fn one_node() -> Cluster {
    let mut cluster = Cluster::new(Setup {
        // It is the name of a field in a backup's document.
        names: vec!["meta-1"],
        cluster: "{ default_replication: 2 }",
        scheduler: "{ fsck_interval: 200ms, gc_interval: 200ms }",
        ..Setup::with_nodes(1)
    });
    // Users get keys only if the cluster can encrypt them.
    let security = cluster.dir().join("security");
    fs::create_dir(&security).unwrap();
    fs::write(security.join(Secrets::FILE), [7; 32]).unwrap();
    cluster.form().await;
    cluster
}

async fn documents() -> Documents {
    let mut cluster = one_node().await;
    let mut data = DataServers::started(&cluster, 2).await;
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("tree/below")).unwrap();
    fs::create_dir(dir.path().join("disk")).unwrap();
    fs::write(dir.path().join("tree/small"), "small").unwrap();
    fs::write(dir.path().join("tree/large"), content(1, 100_000)).unwrap();
    fs::write(dir.path().join("setup.yaml"), "buckets: {applied: }").unwrap();
    let mut script = Script {
        servers: cluster.servers(),
        dir: dir.path().to_owned(),
        documents: Documents::new(),
    };
    script.run_all(FILES);
    script.run("migrate --from $ /tree", &cluster.servers());
    script.start_gateway("s3");
    script.start_gateway("console");
    script.watch();

    // Until then some fields are null, and some lists are empty.
    let client = cluster.any_client().await;
    data.healthy(&client, EVENTUALLY).await;
    until("the upkeep has run", EVENTUALLY, async || {
        let upkeep = client.upkeep().await.ok()?;
        upkeep.fsck_ms_ago.and(upkeep.gc_ms_ago)
    })
    .await;
    script.run_all(OPERATORS);
    let session = Session::open(&client).await.unwrap();
    script.run("mounts --quiet", "");
    script.run("mounts --end $", &session.id().to_string());
    let place = dir.path().join("backups").display().to_string();
    fs::create_dir(&place).unwrap();
    let created = script.run("backup create --metadata-only $", &place);
    let name = created["name"].as_str().unwrap_or_else(|| panic!("{created}"));
    let backup = format!("{place}/{name}");
    script.run("backup list $", &place);
    script.run("backup verify $", &backup);
    script.run("backup delete $", &backup);
    for name in [
        "backup create $",
        "backup create --with-content $",
        "backup verify --read-data $",
        "backup extract $ /d extracted",
        "backup repair $",
        "backup prune --keep-last 1 $",
    ] {
        script.run(name, &place);
    }
    for name in [
        "node safe-to-stop $",
        "node maintenance --for 1m $",
        "node maintenance --end $",
        "node drain --cancel $",
    ] {
        script.run(name, &data.addr(0));
    }
    let new = cluster.start_new().await;
    script.run("node add $", &cluster.node(new).grpc_addr);
    script.run("node remove --no-wait $", &cluster.node(new).name);
    script.documents
}

fn describe(documents: &Documents) -> Facts {
    let mut facts = Facts::new();
    for (name, (exit, document)) in documents {
        facts.insert(format!("{name}: exit code {exit}"));
        describe_value(&mut facts, &format!("{name}: "), document);
    }
    facts
}

fn describe_value(facts: &mut Facts, path: &str, value: &Value) {
    let kind = match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                describe_value(facts, &format!("{path}.{name}"), value);
            }
            return;
        }
        Value::Array(items) => {
            for item in items {
                describe_value(facts, &format!("{path}[]"), item);
            }
            "array".to_owned()
        }
        Value::String(_) if WORDS.iter().any(|word| path.ends_with(word)) => value.to_string(),
        Value::String(_) => "string".to_owned(),
        Value::Number(number) if number.is_f64() => "number".to_owned(),
        Value::Number(_) => "integer".to_owned(),
        Value::Bool(_) => "boolean".to_owned(),
        Value::Null => "null".to_owned(),
    };
    facts.insert(format!("{path} is {kind}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn fields_of_the_release_are_printed_and_a_planted_removal_fails() {
    let _turn = shared_turn();
    let documents = documents().await;
    assert_kept(FILE, &describe(&documents));

    let with = |change: fn(&mut (i32, Value))| {
        let mut documents = documents.clone();
        change(documents.get_mut("stat /d/f").unwrap());
        broken(FILE, &describe(&documents))
    };
    assert_eq!(with(|(_, stat)| stat["planted"] = 1.into()), [""; 0]);
    let size = ["stat /d/f: .size is integer"];
    assert_eq!(
        with(|(_, stat)| drop(stat.as_object_mut().unwrap().remove("size"))),
        size
    );
    assert_eq!(with(|(_, stat)| stat["size"] = "3".into()), size);
    assert_eq!(with(|(exit, _)| *exit = 1), ["stat /d/f: exit code 0"]);
}
