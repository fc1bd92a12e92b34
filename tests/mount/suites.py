"""The long checks. scripts/mount-suites.sh runs them, and lists their sizes."""

import glob
import itertools
import json
import os
import re
import shutil
import signal
import threading
from pathlib import Path

import programs
from harness import MIB, Mount, ask, check, ended, local, main, minfs, need_root, remote, run, start, together, until
from harness import PROGRAM, has_ended
from programs import LONG

EXERCISERS = Path.home() / ".cache/minfs/exercisers/bin"
SCALE = int(os.environ.get("MINFS_MOUNT_SCALE", "1"))
SEED = os.environ.get("MINFS_MOUNT_SEED", "1")

# The operations of one fsx process. It never unmaps what it reads, so it gets slower with each mapped read.
FSX_ROUND = 10_000

# Linux refuses a posix_fallocate of 0 bytes.
FSX = """
flen = {length}
opsize = {{ min = 1, max = {most} }}
[weights]
close_open = 1
invalidate = 1
truncate = 2
fsync = 1
fdatasync = 1
posix_fallocate = 1
punch_hole = 1
sendfile = 1
posix_fadvise = 1
copy_file_range = 1
"""

# The stressors in stress-ng's class `filesystem` that use the directory under test and only features that a mount supports.
STRESSORS = """access chdir chmod chown copy-file dentry dir dirdeep dirmany dnotify fallocate fcntl filename flock fpunch fsize
fstat hdd inotify iomix lease link locka lockf lockofd mknod open rename symlink sync-file touch utime xattr""".split()


def scaled(size, least=1):
    return max(size // SCALE, least)


def while_servers_are_killed(work):
    """Kills the leader and a DataServer in turns until `work` ends. Returns what it returns, and the counts."""
    done, results, rounds = threading.Event(), [], itertools.count()

    def run_work():
        try:
            results.append(work())
        finally:
            done.set()

    def faults():
        # The work gets some seconds between two faults.
        while not done.wait(2):
            n = next(rounds) % 4
            ask("kill-leader")
            done.wait(2)
            ask(f"kill-dataserver {n}")
            done.wait(4)
            ask(f"start-dataserver {n}")

    together(run_work, faults)
    killed = next(rounds)
    return f"{results[0]}; {killed} leaders and {killed} DataServers killed"


@check
def pjdfstest(a, b):
    need_root()
    settings = Path(__file__).with_name("pjdfstest.toml").absolute()
    # It remounts with mount(8), which needs our helper.
    helpers = local()
    (helpers / "mount.fuse.minfs").symlink_to(PROGRAM)
    script = 'mount -t overlay overlay -o "lowerdir=$0:$(realpath /sbin)" /sbin; exec "$@"'

    def summary(settings, *patterns):
        command = [EXERCISERS / "pjdfstest", "-c", settings, "-p", a, "-s", local(), *patterns]
        process = start("unshare", "--mount", "sh", "-ec", script, helpers, *command, env=os.environ | {"NO_COLOR": "1"})
        said, _ = process.communicate(timeout=LONG)
        assert process.returncode == 0, "\n".join(line for line in said.splitlines() if not line.endswith(" ok"))
        return re.search("Summary: (.*)", said)[1]

    # One of its other tests leaves a file open, and then no file system can become read-only.
    without_remounts = local() / "settings.toml"
    without_remounts.write_text(settings.read_text().replace("allow_remount = true", ""))
    others, read_only = summary(without_remounts), summary(settings, "erofs")
    # The mount guide names the one that is left out, with the reason.
    assert " 14 skipped, 384 passed" in others and " 0 skipped, 13 passed" in read_only, (others, read_only)
    return f"{others}; with remounts: {read_only}"


def exercise(a, b, operations):
    """Four files at once: small ones, and ones of several blocks. After each round the other mount has the same bytes."""
    kinds = [(MIB // 4, 64 << 10), (MIB // 4, 4 << 10), (2 * MIB, 64 << 10), (10 * MIB, 256 << 10)]
    artifacts = local()

    def rounds(n, length, most):
        (artifacts / f"{n}.toml").write_text(FSX.format(length=length, most=most))
        each = operations // len(kinds)
        for done in range(0, each, FSX_ROUND):
            options = ["-f", artifacts / f"{n}.toml", "-N", min(FSX_ROUND, each - done), "-S", int(SEED) + done + n]
            ended(start(EXERCISERS / "fsx", *options, "-P", artifacts, a / str(n)), limit=LONG)
            assert (a / str(n)).read_bytes() == (b / str(n)).read_bytes()
        return each

    counts = []
    together(*(lambda n=n, kind=kind: counts.append(rounds(n, *kind)) for n, kind in enumerate(kinds)))
    return f"{sum(counts)} operations, seed {SEED}"


@check
def fsx(a, b):
    return exercise(a, b, scaled(1_000_000, 4))


@check
def kills(a, b):
    return while_servers_are_killed(lambda: exercise(a, b, scaled(1_000_000, 4)))


@check
def fio(a, b):
    """Each job writes through one mount, and verifies through both."""
    size = scaled(256, 4)
    jobs = {
        "sequential": ["--rw=write", "--bs=1M", f"--size={4 * size}M"],
        "random": ["--rw=randwrite", "--bsrange=4k-128k", f"--size={size}M", "--numjobs=2"],
        "synced": ["--rw=randwrite", "--bs=4k", f"--size={max(size // 16, 1)}M", "--fsync=1"],
        "direct": ["--rw=randwrite", "--bs=64k", f"--size={size}M", "--direct=1"],
        "mapped": ["--rw=randwrite", "--bs=16k", f"--size={size // 4}M", "--ioengine=mmap"],
    }
    verified = 0
    for name, options in jobs.items():
        for directory, more in [(a, "--end_fsync=1"), (b, "--verify_only")]:
            results = local() / "results.json"
            common = ["--verify=crc32c", "--verify_fatal=1", f"--randseed={SEED}", "--output-format=json", f"--output={results}"]
            run("fio", f"--name={name}", f"--directory={directory}", *options, *common, more, cwd=results.parent, limit=LONG)
            read = sum(job["read"]["io_bytes"] for job in json.loads(results.read_text())["jobs"])
            assert read > 0, f"{name} verified nothing"
            verified += read
    return f"{len(jobs)} jobs, {verified // MIB} MiB verified"


@check
def stress_ng(a, b):
    sizes = [f"--{name}-bytes=32M" for name in ("fallocate", "hdd", "iomix", "sync-file")] + ["--copy-file-bytes=128M"]
    # The time limit does not cover the cleaning up.
    sizes += [f"--{name}={scaled(2048, 64)}" for name in ("chdir-dirs", "dentries", "dir-dirs", "dirdeep-inodes", "open-max")]
    failed, skipped = {}, []
    for name in STRESSORS:
        options = [f"--{name}=2", f"--timeout={scaled(10)}", "--verify", f"--temp-path={a}", f"--fstat-dir={a}", *sizes]
        process = start("stress-ng", *options, cwd=local())
        said, _ = process.communicate(timeout=LONG)
        if process.returncode != 0 or " fail: " in said:
            failed[name] = said[-1500:]
        elif "skipping" in said:
            skipped.append(name)
    assert not failed, "\n".join(f"{name}:\n{said}" for name, said in failed.items())
    if skipped:
        ask(f"skip stress-ng cannot run {' '.join(skipped)}")
    return f"{len(STRESSORS) - len(skipped)} stressors passed"


@check
def sqlite(a, b):
    both = programs.sqlite(a, b, scaled(1000))
    (a / "db").unlink()
    with Mount() as doomed:
        killed = programs.sqlite_with_a_killed_mount(doomed, doomed.path / a.name, b, scaled(1000))
    return f"{both}; with a killed mount: {killed}"


@check
def git(a, b):
    files = scaled(3000)
    origin = local()
    programs.source_tree(origin, files)
    for arguments in [("init",), ("add", "."), ("commit", "-qm", "all")]:
        programs.git(origin, *arguments)
    programs.git(a, "clone", "--template=", f"file://{origin}", "clone")
    (b / "clone/new").write_text("new")
    programs.git(b / "clone", "add", "new")
    programs.git(b / "clone", "commit", "-qm", "more")
    programs.git(a / "clone", "gc", "-q")
    programs.git(b / "clone", "fsck", "--strict")
    assert programs.git(a / "clone", "status", "--porcelain") == ""
    assert len(programs.git(a / "clone", "ls-files").split()) == files + 1
    return f"{files} files: clone, commit, gc, fsck"


@check
def cargo(a, b):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CARGO_") or name == "CARGO_HOME"}
    run("cargo", "new", "--vcs", "none", "small", cwd=a, env=environment)
    for directory, words in [(a, "built in one mount"), (b, "built again in the other")]:
        (directory / "small/src/main.rs").write_text(f'fn main() {{ print!("{words}") }}')
        run("cargo", "build", "--offline", cwd=directory / "small", env=environment, limit=LONG)
        assert run(a / "small/target/debug/small") == run(b / "small/target/debug/small") == words
    return "built twice, and run from both mounts"


@check
def rsync(a, b):
    source, back = local(), local()
    programs.source_tree(source, scaled(3000, 10))
    files = sorted(source.rglob("*.txt"))
    for n, file in enumerate(files[::5]):
        os.link(file, source / f"hard-{n}")
        os.setxattr(file, "user.number", b"%d" % n)
        (source / f"symbolic-{n}").symlink_to(file.relative_to(source))
        file.chmod(0o400 | n % 0o100)
        if os.geteuid() == 0:
            os.chown(file, n, n + 1)
    if os.geteuid() != 0:
        ask("skip rsync: other owners need root")
    os.mkfifo(source / "fifo")
    (source / os.fsdecode(b"\xff")).write_bytes(os.urandom(9 * MIB))
    # By default, rsync leaves the time of a link or a FIFO that is within the same second.
    run("rsync", "-aHX", "--modify-window=-1", f"{source}/", a, limit=LONG)
    run("rsync", "-aHX", "--modify-window=-1", f"{b}/", back, limit=LONG)
    for copy in (b, back):
        differences = run("rsync", "-aHXcni", "--delete", "--modify-window=-1", f"{source}/", copy, limit=LONG)
        assert differences == "", differences[:2000]
    return f"{len(list(source.rglob('*')))} names there and back, no difference"


class Postgres:
    """A server that listens only on a socket in a local directory. It refuses to run as root."""

    def __init__(self, data):
        need_root()
        self.programs, self.data, self.home = Path(max(glob.glob("/usr/lib/postgresql/*/bin"))), data, local()
        shutil.chown(self.home, "nobody")
        environment = {"PGHOST": str(self.home), "PGDATABASE": "postgres", "PGUSER": "nobody", "LC_ALL": "C"}
        self.account = {"user": "nobody", "group": "nogroup", "extra_groups": [], "cwd": self.home, "env": environment}

    def run(self, program, *arguments):
        return run(self.programs / program, *arguments, limit=LONG, **self.account)

    def start(self, program, *arguments, **options):
        return start(self.programs / program, *arguments, **self.account, **options)

    def value(self, query):
        return self.run("psql", "-Atc", query).strip()

    def serve(self):
        with open(self.home.parent / "postgres.log", "a") as log:
            self.server = self.start("postgres", "-D", self.data, "-k", self.home, "-h", "", stdout=log)
        until("PostgreSQL is ready", lambda: self.server.poll() is not None or self.start("pg_isready").wait() == 0, seconds=LONG)
        assert self.server.poll() is None, "PostgreSQL does not start"

    def kill_with(self, mount):
        # Without its mount, a running server would end by itself.
        self.server.send_signal(signal.SIGSTOP)
        mount.kill()
        children = Path(f"/proc/{self.server.pid}/task/{self.server.pid}/children").read_text().split()
        for pid in [*map(int, children), self.server.pid]:
            os.kill(pid, signal.SIGKILL)
        self.server.wait()
        return children


@check
def postgres(a, b):
    """The server and its mount are killed under load. The database recovers through another mount."""
    history = "select count(*) from pgbench_history"
    with Mount("--allow-other") as doomed:
        db = Postgres(doomed.path / a.name / "data")
        shutil.chown(a, "nobody")
        db.run("initdb", "--data-checksums", db.data)
        db.serve()
        try:
            db.run("pgbench", "--initialize", f"--scale={scaled(5)}")
            load = db.start("pgbench", "--client=4", f"--time={LONG}")
            until("pgbench commits", lambda: int(db.value(history)) >= scaled(10_000, 100), seconds=LONG)
            committed = int(db.value(history))
        finally:
            children = db.kill_with(doomed)
        load.communicate()
        until("PostgreSQL has ended", lambda: all(map(has_ended, children)))
    db.data = a / "data"
    db.serve()
    try:
        assert int(db.value(history)) >= committed
        sums = [("abalance", "accounts"), ("tbalance", "tellers"), ("bbalance", "branches"), ("delta", "history")]
        assert len({db.value(f"select sum({column}) from pgbench_{table}") for column, table in sums}) == 1
        db.run("pg_amcheck", "--install-missing", "--heapallindexed")
    finally:
        db.server.send_signal(signal.SIGINT)
        db.server.wait(LONG)
    db.run("pg_checksums", "--check", b / "data")
    return f"{committed} transactions before kill -9, all recovered; balances, pg_amcheck and pg_checksums ok"


@check
def memory(a, b):
    """A new mount lists many names, and gets the attributes of one in 50: three times as many as it remembers."""
    top, names = remote(a), scaled(10_000_000, 10_000)
    minfs("mkdir", "-p", f"{top}/0/0")
    minfs("touch", *(f"{top}/0/0/file-{n}.txt" for n in range(1000)))
    for n in range(1, 10):
        minfs("cp", "-r", f"minfs:{top}/0/0", f"minfs:{top}/0/{n}", limit=LONG)
    for n in range(1, names // 10_000):
        minfs("cp", "-r", f"minfs:{top}/0", f"minfs:{top}/{n}", limit=LONG)
    with Mount("--cache-size", "16M", top) as mount:
        walk = 'cd "$0" && ls | xargs -P 8 -I {} find {} -type f \\( -name "*[05]0.txt" -printf "%s\\n" -o -print \\) | wc -l'
        found = int(run("bash", "-o", "pipefail", "-c", walk, mount.path, limit=6 * LONG))
        peak = mount.memory("VmHWM")
    assert found == names // 10_000 * 10_000 and peak < (256 + 16) * MIB, (found, peak // MIB)
    return f"{found} names, at most {peak // MIB} MiB with a cache of 16 MiB"


main(*["--allow-other"] * (os.geteuid() == 0))
