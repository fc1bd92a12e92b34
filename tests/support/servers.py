"""Real servers for the tests of the console, the crossings and the integrations.

Each kind starts once, at its first use, and ends with the process.
"""

import atexit
import functools
import json
import os
import pty
import random
import shutil
import subprocess
import tempfile
from pathlib import Path

from wait import PATIENCE, repeating, until  # noqa: F401 (the suites take them from here)

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("MINFS_BIN_DIR", ROOT / "target/debug")).resolve()
WORK = Path(tempfile.mkdtemp(prefix="minfs-console-"))
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("MINFS_", "MINIO_"))}
KEY = ("demo", "the secret of demo")

processes = []


def end_from(first):
    for process in processes[first:]:
        process.kill()
        process.wait()


def end_with(case):
    """What the test starts from now on ends with it. A dozen idle debug servers would take a core from the other suites."""
    case.addCleanup(end_from, len(processes))


@atexit.register
def end_all():
    end_from(0)
    shutil.rmtree(WORK, ignore_errors=True)


def start(program, *arguments, environment=None, stdout=subprocess.PIPE):
    with open(WORK / "servers.log", "a") as log:
        command = [PROGRAMS / program, *map(str, arguments)]
        process = subprocess.Popen(command, stdout=stdout, stderr=log, text=True, env=ENVIRONMENT | (environment or {}))
    processes.append(process)
    return process


def local_tree(files):
    """A new local directory. A path that ends with a slash is an empty directory."""
    top = Path(tempfile.mkdtemp(dir=WORK))
    for path, content in files.items():
        (top / path if path.endswith("/") else (top / path).parent).mkdir(parents=True, exist_ok=True)
        if not path.endswith("/"):
            (top / path).write_bytes(content.encode() if isinstance(content, str) else content)
    return top


def read_tree(top):
    """Each path below a local directory: the bytes of a file, the target of a link, or None."""

    def content(path):
        return os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else None

    return {str(path.relative_to(top)): content(path) for path in top.rglob("*")}


class Program:
    """A subclass starts `process`."""

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self):
        self.process.terminate()
        return self.process.wait()


class Servers:
    """`url` is that of the console, and `options` make `minfs` an administrator."""

    url = ""
    options = ()

    def attempt(self, *arguments, content=b""):
        command = [PROGRAMS / "minfs", *map(str, (*self.options, *arguments))]
        return subprocess.run(command, input=content, capture_output=True, env=ENVIRONMENT, timeout=600)

    def minfs(self, *arguments, content=b""):
        done = self.attempt(*arguments, content=content)
        assert done.returncode == 0, f"minfs {arguments}: {done.stderr.decode()}"
        return done.stdout

    def json(self, *arguments):
        return json.loads(self.minfs("--json", *arguments))

    def put(self, path, content):
        self.minfs("put", "-", path, content=content.encode() if isinstance(content, str) else content)

    def fill(self, path, files):
        self.minfs("sync", f"{local_tree(files)}/", f"minfs:{path}")

    def tree(self, path):
        copy = local_tree({})
        self.minfs("sync", f"minfs:{path}/", copy)
        return read_tree(copy)

    def add_user(self, name, *grants):
        """Returns its key."""
        self.minfs("user", "add", name)
        for grant in grants:
            self.minfs("user", "grant", name, *grant.split(" ", 1))
        return self.add_key(name)

    def add_key(self, name):
        return tuple(self.minfs("user", "key", name).decode().split())


class Standalone(Servers, Program):
    """Only a server `on_terminal` prints a link that signs in."""

    def __init__(self, *options, data=None, s3="127.0.0.1:0", on_terminal=False, **environment):
        self.key = KEY
        key = {"MINFS_ACCESS_KEY": KEY[0], "MINFS_SECRET_KEY": KEY[1]}
        reader, writer = pty.openpty() if on_terminal else os.pipe()
        self.process = start("minfs", "server", data or local_tree({}), "--s3", s3, *options, environment=key | environment, stdout=writer)
        os.close(writer)
        self.process.stdout = open(reader)
        self.said = {}
        while not (line := self.process.stdout.readline()).startswith("Try it"):
            assert line, (WORK / "servers.log").read_text()
            self.said |= {words[0]: words[-1] for words in [line.split()] if words}
        self.options = ("--server", self.said["minfs"])
        self.url = self.said.get("console", "").partition("login")[0]


class Cluster(Servers):
    """A secured cluster: three MetaServers, four DataServers in two zones, and `minfs console`."""

    def __init__(self):
        # Addresses of its own, so that its ports are free.
        network = f"127.{random.randrange(200, 250)}.{random.randrange(256)}"
        self.hosts = [f"{network}.{number}" for number in range(1, 5)]
        self.dir, self.running = local_tree({}), {}
        (self.dir / "backups").mkdir()
        security = self.dir / "security"
        self.minfs("security", "init", "--dir", security)
        for role, names in [("metaserver", "m1 m2 m3"), ("dataserver", "ds1 ds2 ds3 ds4"), ("gateway", "console")]:
            for name in names.split():
                self.minfs("security", "issue", "--dir", security, role, name)
        peers = [{"id": f"m{n}", "raft_addr": f"{host}:10090", "grpc_addr": f"{host}:9090"} for n, host in enumerate(self.hosts[:3], 1)]
        self.addresses = ",".join(peer["grpc_addr"] for peer in peers)
        for peer in peers:
            settings = {
                "etcd": {"endpoints": []},
                "raft": {"peers": peers},
                "scheduler": {"balance_rate": 0},
                "security": {"tls": "required", "dir": str(security)},
                "logging": {"record": str(self.dir / f"{peer['id']}.audit")},
                "backup": {"to": str(self.dir / "backups"), "with_content": True},
            }
            (self.dir / f"{peer['id']}.yaml").write_text(json.dumps(settings))
        for name in ["m1", "m2", "m3", "ds1", "ds2", "ds3", "ds4"]:
            self.start(name)
        self.options = ("--server", self.addresses, "--security-dir", security / "admin")
        self.url = self.start_console()
        until("the cluster takes users", lambda: self.attempt("user", "key", "admin").returncode == 0)
        self.key = self.add_key("admin")
        self.wait_until_whole()

    def start(self, name):
        if name.startswith("m"):
            options = ["--config", self.dir / f"{name}.yaml", "--node-id", name, "--bootstrap"]
        else:
            host, zone = self.hosts[int(name[-1]) - 1], "east" if name < "ds3" else "west"
            options = ["--listen", host, "--advertise", f"{host}:8001", "--zone", zone, "--metaserver", self.addresses]
            options += ["--security-dir", self.dir / "security" / name]
        program = "metaserver" if name.startswith("m") else "dataserver"
        self.running[name] = start(program, "--data-dir", self.dir / name, *options)

    def kill(self, name):
        process = self.running.pop(name)
        process.kill()
        process.wait()

    def start_console(self, *more, listen="127.0.0.1:0"):
        options = ["--server", self.addresses, "--security-dir", self.dir / "security/console", "--record", self.dir / "console.audit"]
        return start("minfs", "console", "--listen", listen, *options, *more).stdout.readline().split()[-1]

    def wait_until_whole(self):
        """Starts what was killed."""
        for name in {"m1", "m2", "m3", "ds1", "ds2", "ds3", "ds4"} - set(self.running):
            self.start(name)

        def is_whole():
            done = self.attempt("--json", "cluster")
            return done.returncode == 0 and [one["alive"] for one in json.loads(done.stdout)["data_servers"] or []] == [True] * 4

        until("all servers run", is_whole)

    def audit_log(self):
        return [json.loads(line) for file in self.dir.glob("*.audit") for line in file.read_text().split("\n")[:-1]]


standalone = functools.cache(Standalone)
cluster = functools.cache(Cluster)
