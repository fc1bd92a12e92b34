"""The reference of metrics, from `/metrics` of real servers.

Some metrics exist only at a leader, with a peer, with TLS, with scheduled backups, after a request, or after history has expired.
The cluster here has all of that. It is asked until each metric that the source registers has a sample, so none is missed.
"""

import os
import re
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

from .pages import Problem, product_sources, prose, table
from .sandbox import PATIENCE, environment, wait_until

# The ports differ from those of the quick start, which runs at the same time.
_META_SERVERS = "localhost:19090,localhost:19091"
_MONITORING_PORTS = {"MetaServer": [22090, 22091], "DataServer": [21001], "S3 gateway": [22000], "Mount": [22001]}
_CONFIG = """
raft:
  peers:
    - { id: meta-19090, raft_addr: "localhost:20090", grpc_addr: "localhost:19090" }
    - { id: meta-19091, raft_addr: "localhost:20091", grpc_addr: "localhost:19091" }
  bootstrap_wait: 0s
etcd: { endpoints: [] }
database: { min_free_space: 0 }
security: { tls: required }
scheduler: { fsck_interval: 200ms, gc_interval: 200ms }
cluster: { heartbeat_timeout: 1s }
history: { keep: 1s }
backup: { to: backups, every: 10s, with_content: false }
"""
# How the source names a metric: as the first argument of `register…`, after the registry, or in a tuple before its help text.
_REGISTRATION = re.compile(r'\.register\w*\(\s*"(\w+)"|\bregistry,\s*"(\w+)"|\(\s*"([a-z_]+)",\s*"[A-Z0-9][^"]* ')
# The samples of these types have a suffix, and queries use it.
_SUFFIXES = {"counter": "_total", "info": "_info"}


@dataclass
class Family:
    help: str
    type: str = ""
    # None until it has a sample.
    labels: set[str] | None = None


@dataclass
class Scrapes:
    """What the servers of one kind have shown so far."""

    families: dict[str, Family] = field(default_factory=dict)

    def add(self, text: str) -> None:
        family = Family("")
        for line in text.splitlines():
            if line.startswith("# HELP "):
                name, text = line.split(" ", 3)[2:]
                family = self.families.setdefault(name, Family(text))
            elif line.startswith("# TYPE "):
                family.type = line.split()[3]
            elif not line.startswith("#"):
                labels = set(re.findall(r'(\w+)="[^"]*"', line)) - {"le"}
                family.labels = labels | (family.labels or set())

    def rows(self) -> Iterator[tuple[str, ...]]:
        """The name with its labels, the type and the meaning of each metric."""
        for name, family in self.families.items():
            labels = "{" + ",".join(sorted(family.labels)) + "}" if family.labels else ""
            yield f"`{name}{_SUFFIXES.get(family.type, '')}{labels}`", family.type, prose(family.help)


def _sections(scrapes: dict[str, Scrapes]) -> Iterator[str]:
    """Each metric stands once, under the names of all servers that have it."""
    servers_of: dict[tuple[str, ...], list[str]] = {}
    for server, seen in scrapes.items():
        for row in seen.rows():
            servers_of.setdefault(row, []).append(server)
    sections: dict[str, list[tuple[str, ...]]] = {}
    for row, servers in sorted(servers_of.items(), key=lambda item: len(item[1])):
        sections.setdefault(", ".join(servers), []).append(row)
    for title, rows in sections.items():
        yield f"## {title}\n\n{table(['metric', 'type', 'meaning'], sorted(rows))}"


def _registered() -> set[str]:
    """The names in the source, without the prefix and the unit."""
    sources = [text for text in product_sources().values() if "prometheus_client" in text]
    return {"".join(groups) for text in sources for groups in _REGISTRATION.findall(text)}


def _missing(registered: set[str], scrapes: dict[str, Scrapes]) -> list[str]:
    families = [item for server in scrapes.values() for item in server.families.items()]
    shown = {form for name, _ in families for form in (name, re.sub("_(bytes|seconds)$", "", name))}
    # The mount registers its names below a second prefix.
    shown |= {name.replace("minfs_mount_", "minfs_") for name in shown}
    return [
        *(f"all of the {server}" for server, seen in scrapes.items() if not seen.families),
        *(name for name, family in families if family.labels is None),
        *sorted({f"minfs_{name}" for name in registered} - shown),
    ]


@dataclass
class Cluster:
    programs: Path
    dir: Path
    running: ExitStack
    servers: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def _command(self, line: str) -> list[str]:
        program, *arguments = line.split()
        return [str(self.programs / program), *arguments]

    def run(self, line: str) -> None:
        options = {"MINFS_SERVER": _META_SERVERS, "MINFS_SECURITY_DIR": "security/admin"}
        result = subprocess.run(
            self._command(line), cwd=self.dir, env=environment(self.dir) | options, capture_output=True, encoding="utf-8"
        )
        if result.returncode != 0:
            raise Problem(f"{line} failed: {result.stderr}\n{self.logs()}")

    def start(self, line: str) -> None:
        with (self.dir / "log").open("ab") as log:
            server = subprocess.Popen(self._command(line), cwd=self.dir, env=environment(self.dir), stdout=log, stderr=log)
        self.running.callback(server.wait)
        self.running.callback(server.kill)
        self.servers[line] = server

    def check_alive(self) -> None:
        for line, server in self.servers.items():
            if server.poll() is not None:
                raise Problem(f"{line} has ended\n{self.logs()}")

    def logs(self) -> str:
        log = self.dir / "log"
        return log.read_text(encoding="utf-8", errors="replace")[-3000:] if log.exists() else ""


@contextmanager
def _cluster(programs: Path) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="minfs-metrics-") as directory, ExitStack() as running:
        cluster = Cluster(programs, Path(directory), running)
        (cluster.dir / "config.yaml").write_text(_CONFIG, encoding="utf-8")
        (cluster.dir / "backups").mkdir()
        cluster.run("minfs security init")
        for owner in ["metaserver meta-19090", "metaserver meta-19091", "dataserver ds", "gateway s3 --host localhost"]:
            cluster.run(f"minfs security issue {owner}")
        cluster.start("metaserver --port 19090 --bootstrap")
        cluster.start("metaserver --port 19091")
        options = f"--metaserver {_META_SERVERS} --heartbeat-interval 200ms"
        cluster.start(f"dataserver --port 18001 --data-dir ds --security-dir security/ds {options}")
        # This leaves history that can expire.
        cluster.run(f"minfs --timeout {PATIENCE}s touch /file")
        cluster.run(f"minfs --timeout {PATIENCE}s rm /file")
        (cluster.dir / "vault").mkdir()
        cluster.start(f"minfs --server {_META_SERVERS} --security-dir security/admin backup follow vault")
        (cluster.dir / "hooks").write_text("targets: {hook: {url: 'http://localhost:1', buckets: ['*']}}", encoding="utf-8")
        cluster.start(f"minfs --server {_META_SERVERS} --security-dir security/s3 s3 --listen localhost:19000 --webhooks hooks")
        (cluster.dir / "mount").mkdir()
        running.callback(subprocess.run, ["fusermount3", "-uzq", f"{directory}/mount"], check=False)
        cluster.start(f"minfs --server {_META_SERVERS} --security-dir security/admin mount --monitoring-port 22001 mount")
        yield cluster


def _get(connection: HTTPConnection, path: str) -> str:
    """The answer, or nothing: a server that has just started may not listen yet."""
    with suppress(OSError), closing(connection):
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.read().decode() if answer.status == 200 else ""
    return ""


def generate(programs: Path) -> str:
    registered = _registered()
    scrapes = {server: Scrapes() for server in _MONITORING_PORTS}

    def lacking() -> str | None:
        cluster.check_alive()
        # The gateway refuses this request, and counts it.
        _get(HTTPSConnection("localhost", 19000, timeout=5, context=tls), "/")
        # So does the mount.
        with suppress(OSError):
            os.getxattr(cluster.dir / "mount", "user.missing")
        for server, ports in _MONITORING_PORTS.items():
            for port in ports:
                scrapes[server].add(_get(HTTPConnection("localhost", port, timeout=5), "/metrics"))
        if missing := ", ".join(_missing(registered, scrapes)):
            return f"no sample of {missing}. The cluster in {Path(__file__).name} must show each metric.\n{cluster.logs()}"
        return None

    with _cluster(programs) as cluster:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(cluster.dir / "security/ca.pem")
        wait_until(lacking)
    return "\n\n".join(_sections(scrapes))
