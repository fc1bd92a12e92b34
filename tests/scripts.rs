//! A first session with the real scripts: start, put a file and get it, start again, kill a node,
//! start again, stop and wipe. The test uses its own ports and directory, and the programs of this build. And the Debian
//! package, made of the same programs.
#![allow(clippy::unwrap_used)]

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

/// The difference between the ports of the DataServers and those of the MetaServers.
const DATA: u16 = 2000;

/// A cluster that is stopped and wiped when the test ends, also when the test fails.
struct Scripts {
    dir: TempDir,
    base: u16,
}

impl Scripts {
    fn new() -> Self {
        let free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
        // Other tests, which run at the same time, and the private etcd take ports above 12,000.
        let base = (3000..3900)
            .step_by(7)
            .map(|port| port + (std::process::id() % 7) as u16)
            .find(|base| {
                let metas = (0..3).all(|i| free(base + i) && free(base + 1000 + i));
                metas && (0..4).all(|i| free(base + DATA + i))
            })
            .unwrap();
        Scripts {
            dir: TempDir::new().unwrap(),
            base,
        }
    }

    fn run(&self, script: &str, arguments: &[&str]) -> Output {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        Command::new(root.join("scripts").join(script))
            .args(arguments)
            .env("MINFS_CLUSTER_DIR", self.dir.path().join("cluster"))
            .env("MINFS_BASE_PORT", self.base.to_string())
            .env("MINFS_DATA_BASE_PORT", (self.base + DATA).to_string())
            .env(
                "MINFS_BIN_DIR",
                Path::new(env!("CARGO_BIN_EXE_metaserver")).parent().unwrap(),
            )
            .output()
            .unwrap()
    }

    /// Runs a script that must succeed. Returns its output.
    fn said(&self, script: &str, arguments: &[&str]) -> String {
        let output = self.run(script, arguments);
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let complaints = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}: {said}{complaints}");
        said
    }

    fn minfs(&self, node: u16, arguments: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_minfs"))
            .args(["--server", &format!("localhost:{}", self.base + node)])
            .args(arguments)
            .output()
            .unwrap()
    }
}

impl Drop for Scripts {
    fn drop(&mut self) {
        self.run("stop-cluster.sh", &["--wipe"]);
    }
}

/// The process id in the table's row for a node.
fn pid(table: &str, node: &str) -> String {
    let row = table
        .lines()
        .find(|line| line.starts_with(node) && line.contains("localhost:"));
    let row = row.unwrap_or_else(|| panic!("no row for {node} in:\n{table}"));
    row.split_whitespace().nth(4).unwrap().to_owned()
}

#[test]
fn the_scripts_start_repair_and_stop_a_cluster() {
    let scripts = Scripts::new();
    let table = scripts.said("start-cluster.sh", &[]);
    let first = format!("meta-{}", scripts.base);
    let last = format!("meta-{}", scripts.base + 2);
    let leaders = table
        .lines()
        .filter(|line| line.starts_with("meta-") && line.contains(" leader "));
    assert_eq!(leaders.count(), 1, "{table}");
    assert!(table.contains("What to type next"), "{table}");

    assert!(scripts.minfs(0, &["mkdir", "/hello"]).status.success());
    let listed = scripts.minfs(2, &["ls", "/"]);
    assert_eq!(String::from_utf8_lossy(&listed.stdout), "hello\n");

    let data = table.lines().filter(|line| line.starts_with("ds-"));
    assert_eq!(data.count(), 4, "{table}");
    let back = scripts.dir.path().join("back");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(file!());
    let put = scripts.minfs(1, &["put", script.to_str().unwrap(), "/hello/script"]);
    assert!(put.status.success(), "{put:?}");
    let get = scripts.minfs(2, &["get", "/hello/script", back.to_str().unwrap()]);
    assert!(get.status.success(), "{get:?}");
    assert!(std::fs::read(back).unwrap() == std::fs::read(script).unwrap());

    let again = scripts.said("start-cluster.sh", &[]);
    assert!(again.contains(&format!("{first} already runs")), "{again}");
    assert_eq!(
        pid(&again, &first),
        pid(&table, &first),
        "the script must not restart a running process"
    );

    let killed = Command::new("kill").args(["-9", &pid(&table, &last)]).status();
    assert!(killed.unwrap().success());
    let mended = scripts.said("start-cluster.sh", &[]);
    assert_ne!(pid(&mended, &last), pid(&table, &last));
    assert!(scripts.minfs(2, &["stat", "/hello"]).status.success());

    scripts.said("stop-cluster.sh", &["--wipe"]);
    assert!(!scripts.dir.path().join("cluster").exists(), "wiped");
    assert_eq!(
        scripts.minfs(0, &["--timeout", "1s", "leader"]).status.code(),
        Some(6)
    );
}

#[test]
fn the_package_has_programs_that_run_and_what_their_units_need() {
    let dir = TempDir::new().unwrap();
    let run = |program: &Path, arguments: &[&str]| {
        let programs = Path::new(env!("CARGO_BIN_EXE_metaserver")).parent().unwrap();
        let output = Command::new(program)
            .args(arguments)
            .env("MINFS_BIN_DIR", programs)
            // Compressing programs of a debug build takes long.
            .env("DPKG_DEB_COMPRESSOR_TYPE", "none")
            .current_dir(dir.path())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}: {output:?}", program.display());
        String::from_utf8(output.stdout).unwrap()
    };
    run(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/package.sh"),
        &["."],
    );
    let version = env!("CARGO_PKG_VERSION");
    let package = std::fs::read_dir(dir.path())
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let package = package.to_str().unwrap();
    assert!(package.contains(&format!("/minfs_{version}_")), "{package}");
    run(Path::new("dpkg-deb"), &["--extract", package, "."]);
    for server in ["metaserver", "dataserver"] {
        let unit = dir
            .path()
            .join("lib/systemd/system")
            .join(format!("{server}.service"));
        let unit = std::fs::read_to_string(unit).unwrap();
        let started = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/"));
        let program = started.unwrap().split(' ').next().unwrap();
        assert_eq!(
            run(&dir.path().join(program), &["--version"]),
            format!("{server} {version}\n")
        );
    }
    for file in [
        "lib/systemd/system/dataserver@.service",
        "lib/systemd/system/minfs-follow.service",
        "lib/systemd/system/minfs-mount@.service",
        "lib/systemd/system/minfs-s3.service",
        "lib/systemd/system/minfs-server.service",
        "lib/systemd/system/minfs-servers.target",
        "usr/share/man/man1/minfs.1.gz",
        "usr/share/bash-completion/completions/minfs",
        "usr/share/zsh/vendor-completions/_metaserver",
        "usr/share/fish/vendor_completions.d/dataserver.fish",
    ] {
        assert!(dir.path().join(file).metadata().unwrap().len() > 0, "{file}");
    }
    for helper in [
        "sbin/mount.minfs",
        "sbin/mount.fuse.minfs",
        "sbin/umount.fuse.minfs",
    ] {
        let program = std::fs::read_link(dir.path().join(helper)).unwrap();
        assert_eq!(program, Path::new("/usr/bin/minfs"));
    }
    assert!(dir.path().join("etc/minfs/config.yaml").exists());
    assert_eq!(
        run(&dir.path().join("usr/bin/minfs"), &["--version"]),
        format!("minfs {version}\n")
    );
}
