"""Starts each file system on this machine, and mounts it twice. All servers listen on loopback, and report to nobody."""

import os
import random
import shutil
import signal
import socket
import subprocess
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

SCRIPTS = Path(__file__).absolute().parents[2] / "scripts"
TOOLS = Path.home() / ".cache/minfs"
# Seconds until a server or a mount has failed to start.
PATIENCE = 120


def listens(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return True
    return False


def free_ports() -> int:
    """The first of 20 ports that are free, as are those 1,000, 2,000 and 3,000 above."""
    while True:
        first = random.randrange(12_000, 28_000)
        if not any(listens(first + n + above) for n in range(20) for above in range(0, 4000, 1000)):
            return first


def kill_with_children(process: "subprocess.Popen[bytes]") -> None:
    """JuiceFS serves its mount in a child, which would go on while the next system is measured."""
    lists = Path(f"/proc/{process.pid}/task").glob("*/children")
    children = [int(pid) for listed in lists for pid in listed.read_text().split()]
    process.kill()
    for pid in children:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@dataclass
class Site:
    """One system in one directory. `running` ends all that was started."""

    dir: Path
    running: ExitStack
    port: int

    def mount_points(self) -> list[Path]:
        return [self.dir / "first", self.dir / "second"]

    def directory(self, name: str) -> Path:
        (self.dir / name).mkdir()
        return self.dir / name

    def run(self, *command: object, environment: dict[str, str] | None = None) -> None:
        with (self.dir / "log").open("ab") as log:
            words = [str(word) for word in command]
            subprocess.run(words, env=os.environ | (environment or {}), stdout=log, stderr=log, check=True)

    def start(self, *command: object, ready: Callable[[], bool]) -> "subprocess.Popen[bytes]":
        with (self.dir / "log").open("ab") as log:
            words = [str(word) for word in command]
            process = subprocess.Popen(words, cwd=self.dir, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.running.callback(process.wait)
        self.running.callback(kill_with_children, process)
        end = time.monotonic() + PATIENCE
        while not ready():
            if process.poll() is not None or time.monotonic() > end:
                raise RuntimeError(f"{words} does not start:\n{(self.dir / 'log').read_text(errors='replace')[-3000:]}")
            time.sleep(0.05)
        return process

    def until(self, command: str) -> None:
        self.run("timeout", PATIENCE, "sh", "-c", f"until {command}; do sleep 0.3; done")

    def serve(self, port: int, *command: object) -> None:
        def answers() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        self.start(*command, ready=answers)

    def mount(self, at: Path, *command: object) -> "subprocess.Popen[bytes]":
        at.mkdir()
        self.running.callback(subprocess.run, ["fusermount3", "-uzq", str(at)], check=False)
        return self.start(*command, ready=at.is_mount)

    def minfs(self, *arguments: object) -> list[object]:
        return [Path(os.environ["MINFS_BIN_DIR"]) / "minfs", "--server", f"localhost:{self.port}", *arguments]


def minfs(site: Site, quota: str | None = None) -> None:
    environment = {
        "MINFS_CLUSTER_DIR": str(site.dir / "cluster"),
        "MINFS_BASE_PORT": str(site.port),
        "MINFS_DATA_BASE_PORT": str(site.port + 10),
        "MINFS_SKIP_ETCD": "1",
    }
    site.running.callback(site.run, SCRIPTS / "stop-cluster.sh", environment=environment)
    site.run(SCRIPTS / "start-cluster.sh", environment=environment)
    site.run(*site.minfs("mkdir", "/volume"))
    if quota:
        site.run(*site.minfs("quota", "/volume", "--bytes", quota))
    for at in site.mount_points():
        site.mount(at, *site.minfs("mount", "/volume", at))


def moosefs_servers(site: Site, host: str, chunk_servers: int) -> list[object]:
    """Returns the command that mounts them, without the mount point."""
    programs = TOOLS / "moosefs/usr"

    def serve(program: str, name: str, ready: int, **settings: object) -> None:
        common = {"WORKING_USER": "root", "WORKING_GROUP": "root", "NICE_LEVEL": 0, "DISABLE_OOM_KILLER": 0}
        (site.dir / f"{name}.cfg").write_text("".join(f"{key} = {value}\n" for key, value in (common | settings).items()))
        site.serve(ready, programs / "sbin" / program, "-f", "-c", site.dir / f"{name}.cfg")

    master = site.directory("master")
    shutil.copy(TOOLS / "moosefs/var/lib/mfs/metadata.mfs.empty", master / "metadata.mfs")
    (master / "exports").write_text("* / rw,alldirs,admin,maproot=0:0\n")
    serve("mfsmaster", "master", 9421, DATA_PATH=master, EXPORTS_FILENAME=master / "exports", CHANGELOG_SAVE_MODE=2)
    for n in range(chunk_servers):
        state, port = site.directory(f"state-{n}"), site.port + n
        (state / "disks").write_text(f"{site.directory(f'chunks-{n}')}\n")
        own = {"DATA_PATH": state, "HDD_CONF_FILENAME": state / "disks", "CSSERV_LISTEN_PORT": port}
        serve("mfschunkserver", f"chunks-{n}", port, MASTER_HOST=host, HDD_FSYNC_BEFORE_CLOSE=1, **own)
    return [programs / "bin/mfsmount", "-f", "-H", host, "-o", "mfsnice=0,mfsallowoomkiller"]


def moosefs(site: Site) -> None:
    # MooseFS refuses a master in 127.0.0.0/8. The benchmark has a network namespace of its own.
    host, programs = "192.0.2.1", TOOLS / "moosefs/usr"
    site.run("ip", "address", "replace", f"{host}/32", "dev", "lo")
    mount = moosefs_servers(site, host, 3)
    for at in site.mount_points():
        site.mount(at, *mount, at)
    site.run(programs / "bin/mfssetgoal", 3, at)
    site.until(f"rm -f {at}/first; echo >{at}/first; {programs}/bin/mfsfileinfo {at}/first | grep -q 'copy 3'")


def cephfs(site: Site) -> None:
    cluster, monitor, file = uuid.uuid4(), f"v2:127.0.0.1:{site.port}", site.dir / "ceph.conf"
    settings = {
        **{f"auth {who} required": "none" for who in ("cluster", "service", "client")},
        **{name: site.dir for name in ("run dir", "crash dir", "mds data")},
        "fsid": cluster,
        "mon host": monitor,
        "public addr": "127.0.0.1",
        "log file": "",
        "mon cluster log to file": "false",
        "mon data": site.dir / "mon",
        "osd data": site.dir / "osd-$id",
        "osd crush chooseleaf type": 0,
        "osd memory target": 1 << 30,
        "osd pool default pg autoscale mode": "off",
        "bluestore block size": 6 << 30,
        "bluestore debug enforce settings": "ssd",
    }
    file.write_text("[global]\n" + "".join(f"{name} = {value}\n" for name, value in settings.items()))
    site.run("monmaptool", "--create", "--fsid", cluster, "--addv", "a", f"[{monitor}]", site.dir / "monmap")
    site.run("ceph-mon", "-c", file, "-i", "a", "--mkfs", "--monmap", site.dir / "monmap")
    site.serve(site.port, "ceph-mon", "-c", file, "-f", "-i", "a")
    for n in range(3):
        own = uuid.uuid4()
        site.directory(f"osd-{n}")
        site.run("ceph", "-c", file, "osd", "new", own)
        site.run("ceph-osd", "-c", file, "-i", n, "--mkfs", "--osd-uuid", own)
        site.start("ceph-osd", "-c", file, "-f", "-i", n, ready=lambda: True)
    for command in ("osd pool create data 16", "osd pool create meta 8", "fs new bench meta data"):
        site.run("ceph", "-c", file, *command.split())
    site.start("ceph-mds", "-c", file, "-f", "-i", "a", ready=lambda: True)
    site.until(f"ceph -c {file} mds stat | grep -q up:active")
    for at in site.mount_points():
        site.mount(at, "ceph-fuse", "-c", file, "-f", at)
    site.until(f"echo >{at}/first && sync {at}/first")


def juicefs(site: Site) -> None:
    program, redis = TOOLS / "juicefs/bin/juicefs", f"redis://127.0.0.1:{site.port}/1"
    durable = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    site.serve(site.port, "redis-server", "--bind", "127.0.0.1", "--port", site.port, "--dir", site.directory("redis"), *durable)
    site.run(program, "--no-agent", "format", "--storage", "file", "--bucket", f"{site.directory('objects')}/", redis, "bench")
    for n, at in enumerate(site.mount_points()):
        own = ["--cache-dir", site.directory(f"cache-{n}"), "--metrics", f"127.0.0.1:{site.port + 1 + n}"]
        site.mount(at, program, "--no-agent", "mount", "--no-usage-report", *own, redis, at)


def seaweedfs(site: Site) -> None:
    program = TOOLS / "weed/bin/weed"

    def serve(kind: str, n: int, data: str, *options: str) -> str:
        """Returns SeaweedFS's way to name a server with both ports."""
        port, grpc = site.port + n, site.port + n + 3000
        own = [f"-port={port}", f"-port.grpc={grpc}", f"-{data}={site.directory(f'{kind}-{n}')}"]
        site.serve(grpc, program, kind, "-ip=127.0.0.1", *own, *options)
        return f"127.0.0.1:{port}.{grpc}"

    master = serve("master", 0, "mdir", "-defaultReplication=002", "-volumeSizeLimitMB=1024", "-telemetry=false")
    for n in range(1, 5):
        serve("volume", n, "dir", f"-master={master}", "-max=100")
    filer = serve("filer", 5, "defaultStoreDir", f"-master={master}")
    for n, at in enumerate(site.mount_points()):
        site.mount(at, program, "mount", f"-filer={filer}", f"-dir={at}", f"-cacheDir={site.directory(f'cache-{n}')}")


def local(site: Site) -> None:
    first, second = site.mount_points()
    first.mkdir()
    second.symlink_to(first)


@dataclass
class System:
    title: str
    start: Callable[[Site], None]
    # What has happened when fsync returns.
    durable: str


SYSTEMS = {
    "minfs": System(
        "MinFS",
        minfs,
        "three MetaServers and four DataServers, three replicas. Each change is flushed on two MetaServers, and each block on "
        "at least two DataServers.",
    ),
    "minfs-quota": System("MinFS below a quota", lambda site: minfs(site, "1T"), "the same, with a quota of 1 TiB on the mounted directory."),
    "moosefs": System("MooseFS", moosefs, "one master, whose change log is flushed. Three chunk servers flush three copies at each close."),
    "cephfs": System("CephFS", cephfs, "one monitor, one MDS, and three OSDs that flush three copies. BlueStore is in files. The client is ceph-fuse."),
    "local": System("local disk", local, "one copy, flushed. Its cold reads come from the page cache, as those of all servers do."),
    "juicefs": System(
        "JuiceFS",
        juicefs,
        "one Redis with `appendfsync always`, so each change of metadata is flushed once. Blocks are one copy in a local "
        "directory, and are not flushed.",
    ),
    "seaweedfs": System(
        "SeaweedFS",
        seaweedfs,
        "one master, one filer and four volume servers, three replicas. With its default settings it flushes neither.",
    ),
}
