"""The machines of the site, and how its clients reach it today."""

import contextlib
import fcntl
import json
import os
import random
import struct
import threading

import clients
from common import PROGRAMS, run, succeeds, until
from machine import Machine
from receiver import Receiver
from sites import client

NETWORK = "10.32.0.0/24"
ADDRESSES = {name: f"10.32.0.{number}" for number, name in enumerate(["m1", "m2", "m3", "m4", "n1", "n2", "n3", "laptop", "far"], 1)}
# The manual asks for the first line. The others let the story set the clock of a machine's servers.
UNIT = """[Service]
ReadWritePaths=/srv/backups /mnt/clock
Environment=LD_PRELOAD=/shared/preload.so MINFS_FAULTS_PRELOAD=/mnt/clock
"""


class Host(Machine):
    """Its disks are loop devices below /mnt. All hosts share /srv/backups. m1 is in the network namespace of the clients."""

    def __init__(self, site, name, disks, package="new"):
        self.mnt, self.images = site.work / name / "mnt", {}
        self.mnt.mkdir(parents=True)
        run("mount", "--bind", "--make-shared", self.mnt, self.mnt)
        (self.mnt / "clock").write_bytes(bytes(32))
        (self.mnt / "clock").chmod(0o666)
        for disk in disks:
            self.plug(disk)
        super().__init__(site.work, name, ADDRESSES, [f"{self.mnt}:/mnt", f"{site.backups}:/srv/backups"], name != "m1")
        for unit in ["metaserver", "metaserver-", "dataserver@", "dataserver-", "minfs-s3"]:
            self(f"install -D -m 644 /dev/stdin /etc/systemd/system/{unit}.service.d/site.conf", input=UNIT)
        self.install(package)

    def plug(self, disk):
        self.images[disk] = self.mnt.with_name(f"{disk}.img")
        run("mkfs.ext4", "-q", "-m", "0", "-O", "encrypt", self.images[disk], "2g")
        (self.mnt / disk).mkdir(exist_ok=True)
        run("mount", "-o", "loop", self.images[disk], self.mnt / disk)

    def break_disk(self, disk):
        """From now on each call to it fails."""
        shut_down, without_flush = 0x8004587D, 2
        root = os.open(self.mnt / disk, os.O_RDONLY)
        fcntl.ioctl(root, shut_down, struct.pack("I", without_flush))
        os.close(root)

    def throw_away(self, disk):
        run("umount", "--lazy", self.mnt / disk)
        self.images.pop(disk).unlink()

    def set_clock(self, days):
        with open(self.mnt / "clock", "r+b") as orders:
            orders.write(struct.pack("q", days * 86_400_000))

    def servers(self):
        listed = self("systemctl list-units --plain --no-legend --state=running 'metaserver*' 'dataserver*'")
        return [line.split()[0] for line in listed.splitlines()]


class Site:
    def __init__(self, work, seed, former):
        self.work, self.seed, self.former, self.dice = work, seed, former, random.Random(seed)
        self.shared, self.backups, self.hosts = work / "shared", work / "backups", []
        self.backups.mkdir()
        self.program, self.options, self.guest_options = former / "minfs", ["--server", "localhost:9090"], ["--server", "localhost:9090"]
        self.old_addresses, self.gateway, self.ca, self.s3_clients = ["localhost:9090"], "http://localhost:9000", None, {}
        self.key = self.annas_key = self.deleted_key = self.far = None
        self.is_upgraded = self.is_encrypted = False
        # What the bucket `work` had when the receiver began to follow it.
        self.receiver, self.listed = Receiver(ADDRESSES["m1"]), None
        self.ledger, self.chapter, self.has_ended = clients.Ledger(), "", threading.Event()
        self.mounts = [clients.Mount(name, self) for name in ["mount-a", "mount-b"]]
        self.old_contract = clients.OldContract("old-contract", self)
        commands = [clients.Command("command", self, lambda: self.program), clients.Command("old-command", self, lambda: former / "minfs")]
        self.writers = [*self.mounts, *commands, clients.S3("s3", self), self.old_contract]

    def upgrade_clients(self):
        self.program, self.is_upgraded = PROGRAMS / "minfs", True

    def minfs(self, *arguments, **options):
        return run(self.program, *self.options, *arguments, **options)

    def json(self, *arguments):
        return json.loads(self.minfs("--json", *arguments, code=None) or "{}")

    def s3(self, key=None):
        way = (self.gateway, key or self.key, None, self.ca)
        if way not in self.s3_clients:
            self.s3_clients[way] = client("s3", *way)
        return self.s3_clients[way]

    def tolerance(self):
        return self.json("cluster").get("fault_tolerance") or {}

    def wait_until_it_survives(self, **least):
        def survives():
            line = self.tolerance()
            return line.get("known") and all(line[name] >= count for name, count in least.items())

        until(f"it survives {least}", survives, seconds=300)
        until("fsck finds nothing", lambda: succeeds(self.program, *self.options, "fsck"), seconds=300)

    def wait_for_writes(self, count, writers=None):
        for writer, goal in [(writer, writer.acknowledged + count) for writer in writers or self.writers]:
            until(f"{writer.name} writes", lambda: writer.acknowledged >= goal, seconds=180)  # noqa: B023

    @contextlib.contextmanager
    def still(self):
        with contextlib.ExitStack() as turns:
            for writer in self.writers:
                turns.enter_context(writer.turn)
            yield

    @contextlib.contextmanager
    def stopped(self):
        """Of the single server."""
        self.hosts[0]("systemctl stop minfs-server")
        yield
        self.hosts[0]("systemctl start minfs-server")
        self.hosts[0].until("minfs ready")

    def use_cluster(self, admin, hosts):
        """Gives the clients the certificates and addresses of a secured cluster."""
        servers = ",".join(f"{host.name}:9090" for host in hosts)
        run("install", "-D", "-m", "644", admin / "ca.pem", self.shared / "guest/ca.pem")
        self.options = ["--server", servers, "--security-dir", admin]
        self.guest_options = ["--server", servers, "--security-dir", self.shared / "guest"]
        self.old_addresses = [f"{host.name}:11090" for host in hosts]
        self.gateway, self.ca = f"https://{hosts[0].name}:9000", admin / "ca.pem"

    def remount(self, mounts):
        for mount in mounts:
            with mount.turn:
                mount.unmount()
                mount.mount()
