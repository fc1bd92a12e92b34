"""Each state of a disk, crossed with a start, with serving, and with each command of an operator.

`minfs server` has three loop devices. A row is a state of one disk or of most disks, with erasure coding and encryption on or off.
The state is there at the start, or comes while the server runs. Each cell checks that its column ends in bounded time, and that it
works or that the cause and the directory are named. Each row then takes away what the line of `minfs cluster` claims to survive,
and checks at its end that nothing is lost.

    python3 disk_states.py BIN_DIR [ROW...]      a row is named like full-most-start-coded-encrypted
"""

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import zlib
from pathlib import Path

from disks import Files, is_coded, is_whole, meta_servers, pull, s3, said
from encryption import KEY, new_key
from hosts import main, random_file, run, start, until, works

DISKS = ["d1", "d2", "d3"]
# Seconds. A hanging disk is noticed after 15, and a start gives up 12 later.
BOUND = 90
SMALL_FILES = [
    *["disks.json", "config.yaml", "credentials", "security/secrets.key", "meta/raft/identity"],
    *["blocks/id", "blocks/cluster", "blocks/served", "blocks/metaservers", "blocks/probe", "../key.1"],
]


def mount(name, place=None, options="rw"):
    os.makedirs(place or name, exist_ok=True)
    run(f"mount -o loop,{options} {name}.img {place or name}")


def unmount(name):
    if os.path.ismount(name):
        until(f"{name} is free", lambda: works(f"umount {name}"))


class State:
    """What can be wrong with a disk. `begin` is for a stopped server, `strike` for a running one, and `end` undoes both."""

    # What the server says of it, and whether it serves although most disks have it.
    cause, is_harmless = "missing or empty", False

    def __init__(self, site):
        self.site, self.victims = site, site.victims

    def prepare(self):
        pass

    def strike(self):
        self.begin()

    def end(self):
        pass


class Missing(State):
    def begin(self):
        for name in self.victims:
            unmount(name)
            os.rmdir(name)

    def strike(self):
        for name in self.victims:
            pull(name)
            os.rmdir(name)


class EmptyMountPoint(State):
    """At a start, the other disks move up, so the empty mount points are those where they were."""

    def begin(self):
        for name in DISKS:
            unmount(name)
        others = [name for name in DISKS if name not in self.victims]
        for name, place in zip(others, DISKS, strict=False):
            mount(name, place)
        self.site.named = self.site.bad = DISKS[len(others) :]

    def strike(self):
        for name in self.victims:
            pull(name)

    def end(self):
        assert all(os.path.ismount(name) or not os.listdir(name) for name in DISKS), "it has written to a mount point"


class OtherPath(State):
    cause, is_harmless = None, True

    def begin(self, remove=unmount):
        moved = DISKS[: len(self.victims) + 1]
        for name in moved:
            remove(name)
        for name, place in zip(moved, moved[1:] + moved[:1], strict=True):
            mount(name, place)

    def strike(self):
        self.begin(pull)


class Stale(State):
    """The disks are old images. While the server runs, they go and come back."""

    cause, is_harmless = None, True

    def begin(self):
        for name in self.victims:
            unmount(name)
            run(f"cp --sparse=always {name}.img {name}.old")
            mount(name)
        assert self.site.start()
        self.site.files.put([100_000])
        until("each disk has the new file", lambda: is_whole() and "0 written just now" in run("minfs fsck"))
        self.site.stop()
        for name in self.victims:
            unmount(name)
            os.rename(f"{name}.old", f"{name}.img")
            mount(name)

    def strike(self):
        for name in self.victims:
            pull(name)
            until("it is missed", lambda name=name: f"/{name}/minfs is not used" in said())
        if len(self.victims) == 1:
            self.site.files.put([100_000])
        for name in self.victims:
            mount(name)


class ReadOnly(State):
    cause = "(?i)read-only|Input/output error"

    def begin(self):
        for name in self.victims:
            unmount(name)
            mount(name, options="ro")

    def strike(self):
        for name in self.victims:
            device = Path(run(f"findmnt -n -o SOURCE {name}").strip()).name
            Path(f"/sys/fs/ext4/{device}/trigger_fs_error").write_text("test")


class Full(State):
    cause, is_harmless = "free in|is full", True

    def fill(self, name):
        run(["sh", "-c", f"cat /dev/zero >>{name}/other/bytes; sync -f {name}; cat /dev/zero >>{name}/other/bytes"], code=None)

    def begin(self):
        for name in self.victims:
            os.mkdir(f"{name}/other")
            self.fill(name)

    def end(self):
        run(["rm", "-rf", *[f"{name}/other" for name in self.victims]])


class WithoutInodes(Full):
    cause = "free inodes"

    def fill(self, name):
        with contextlib.suppress(OSError):
            for number in range(100_000):
                Path(f"{name}/other/{number}").touch()


class Hanging(State):
    """The image lies on a file system of its own. While that is frozen, the device completes no write."""

    cause = "hangs"

    def prepare(self):
        for name in self.victims:
            run(f"mkfs.ext4 -q below-{name}.img 150m")
            mount(f"below-{name}")
            run(f"mv {name}.img below-{name}/img")
            os.symlink(f"below-{name}/img", f"{name}.img")

    def begin(self):
        for name in self.victims:
            run(f"fsfreeze --freeze below-{name}")

    def end(self):
        for name in self.victims:
            works(f"fsfreeze --unfreeze below-{name}")


class FlippedBits(State):
    """One bit of each small file. The server repairs these, or does not need the file."""

    cause, is_harmless = None, True

    def begin(self):
        for name, file in itertools.product(self.victims, SMALL_FILES):
            path = Path(os.path.normpath(self.site.data(name) / file))
            if path.exists() and (content := bytearray(path.read_bytes())):
                # In the settings, a changed digit counts as an edit.
                places = [at for at, byte in enumerate(content) if file != "config.yaml" or not chr(byte).isdigit()]
                seed = zlib.crc32(f"{self.site.row}{name}{file}".encode())
                content[places[seed % len(places)]] ^= 1 << (seed >> 16) % 8
                with open(path, "r+b") as opened:
                    opened.write(content)


STATES = [Missing, EmptyMountPoint, Stale, ReadOnly, Full, WithoutInodes, Hanging, FlippedBits, OtherPath]


class Site:
    def __init__(self, row, victims, is_coded, is_encrypted):
        self.row, self.victims, self.is_coded, self.is_encrypted = row, victims, is_coded, is_encrypted
        # The mount points that messages must name, and those that are not healthy.
        self.named = self.bad = victims
        self.files, self.process, self.failed, self.cells = Files(), None, [], 0

    def data(self, name):
        return Path(name, "minfs", "encrypted" if self.is_encrypted else "")

    def start(self):
        """Whether it serves. It must do so, or end."""
        Path("server.log").write_text("")
        data = " ".join(f"--data {name}/minfs" for name in DISKS)
        options = f"--s3 127.0.0.1:9000 --bucket files --apply setup.yaml {KEY if self.is_encrypted else ''}"
        self.process = start("server", f"minfs server {data} {options}")
        until("it serves or ends", lambda: "minfs    --server" in said() or self.process.poll() is not None, BOUND)
        os.environ["MINFS_SERVER"] = "localhost:9090,localhost:9091,localhost:9092"
        return self.process.poll() is None

    def stop(self):
        self.process.terminate()
        self.process.wait(BOUND)

    def set_up(self):
        new_key()
        Path("setup.yaml").write_text("users: {anna: {}}")
        assert self.start(), said()
        if self.is_coded:
            self.stop()
            with open(self.data("d1") / "config.yaml", "a") as config:
                config.write("scheduler: {erasure_delay: 0s, fsck_interval: 1s}\n")
            assert self.start(), said()
            run("minfs erasure 2+1 --yes")
        run("minfs user grant anna read /files")
        run("minfs touch /doomed")
        run("minfs user add doomed")
        self.files.put()
        os.mkdir("backups")
        until("all is in place", lambda: works("minfs fsck") and (not self.is_coded or is_coded(700_000)))

    @contextlib.contextmanager
    def cell(self, column):
        self.cells += 1
        try:
            yield
        except (AssertionError, subprocess.TimeoutExpired) as failure:
            self.failed.append(column)
            print(f"{self.row}, {column}: {str(failure)[:600]}")

    def report(self):
        return said() + run("minfs --timeout 3s cluster", code=None)

    def check_named(self, cause):
        def is_named():
            lines = self.report().splitlines()
            return all(any(f"/{name}/minfs" in line and re.search(cause, line) for line in lines) for name in self.named)

        until(f"{self.named} are named with the cause", is_named, BOUND)

    def can_read(self):
        try:
            self.files.check("minfs --timeout 3s get {} got", s3("{}", "-m 5 -o got"))
        except AssertionError:
            return False
        return True


def commands(site, state):
    """Each command of an operator, and whether it must work if the server serves."""
    has_room = not isinstance(state, Full) or len(site.victims) == 1
    random_file("new", 300_000)
    return [
        *[(command, True) for command in ["df", "stat /files/2", "erasure", "node list", "apply setup.yaml"]],
        *[(command, True) for command in ["rm /doomed", "user revoke anna /files", "user delete doomed"]],
        ("erasure 2+1" if site.is_coded else "erasure off", True),
        ("put new /new", has_room),
        ("backup create --with-content backups", has_room),
        ("backup prune --keep-last 1 backups", True),
        *[(command, False) for command in ["cluster", "fsck", "fsck --deep", "encryption", "node safe-to-stop disk3"]],
    ]


def run_commands(site, state, serves):
    for command, must_work in commands(site, state):
        with site.cell(f"minfs {command}"):
            limit = "20s" if serves else "1s"
            done = subprocess.run(["minfs", "--timeout", limit, *command.split()], capture_output=True, text=True, timeout=BOUND)
            assert done.returncode != 2, done.stderr
            assert done.returncode == 0 or done.stdout + done.stderr and not (serves and must_work), done.stderr


def rotate(site, state):
    old = Path("key").read_text()
    before = json.loads(run("minfs encryption --json", code=None))["keys"]
    Path("key.new").write_text(os.urandom(32).hex() + "\n" + old)
    os.chmod("key.new", 0o600)
    os.rename("key.new", "key")

    def is_rotated():
        servers = json.loads(run("minfs encryption --json", code=None)).get("servers", [])
        return sum(server["key_id"] not in [*before, None] for server in servers) >= (6 if state.is_harmless else 4)

    try:
        until("all disks that work have the new key", is_rotated)
    except AssertionError:
        print(run("minfs encryption", code=None), site.report())
        raise


def check_line(site):
    """Takes away what the line claims to survive: the leader's disk, unless that is a bad one."""
    document = json.loads(subprocess.run("minfs --timeout 10s --json cluster".split(), capture_output=True, check=False).stdout)
    if document.get("fault_tolerance", {}).get("disks", 0) == 0:
        assert "Survives" not in site.report()
        return
    leads = [node.get("directory", "") for node in document["nodes"] if node["name"] == document["leader"]]
    healthy = [name for name in DISKS if name not in site.bad]
    lost = max(healthy, key=lambda name: f"/{name}/" in leads[0])
    # `pull` goes by the names of the images.
    run(["python3", "-c", f"import fcntl, os; fcntl.ioctl(os.open('{lost}', 0), 0x8004587D, bytes([2, 0, 0, 0]))"])
    until(f"the files are read without {lost}, as the line has said", site.can_read)


def check_row(name, kind, victims, is_at_start, is_coded, is_encrypted):
    site = Site(name, victims, is_coded, is_encrypted)
    state = kind(site)
    for disk in DISKS:
        run(f"mkfs.ext4 -q -m 0 -b 4096 -N 2048 -J size=4 -e remount-ro -O encrypt {disk}.img 96m")
    state.prepare()
    for disk in DISKS:
        mount(disk)
    site.set_up()
    serves = state.is_harmless or len(victims) == 1
    try:
        with site.cell("the start" if is_at_start else "serving"):
            if is_at_start:
                site.stop()
                state.begin()
                assert site.start() == serves, said()
                # A start frees the 2 MiB that a Raft log has preallocated, unless the stop has done so already.
                for disk in victims:
                    if kind is Full and shutil.disk_usage(disk).free > 2 << 20:
                        state.fill(disk)
            else:
                state.strike()
            if state.cause:
                site.check_named(state.cause)
            if serves:
                until("the files are read", site.can_read, BOUND)
                until("the default address answers", lambda: works("minfs --server localhost:9090 --timeout 3s ls /"), BOUND)
            if not state.cause:
                until("all disks are used", lambda: meta_servers() == 3 and is_whole(), BOUND)
        if site.process.poll() is None:
            run_commands(site, state, serves)
        if serves and is_encrypted:
            with site.cell("a rotation of the key"):
                rotate(site, state)
        if serves:
            with site.cell("the line"):
                check_line(site)
        with site.cell("the stop"):
            site.stop()
        if is_encrypted and is_at_start and kind in (ReadOnly, Full, WithoutInodes):
            with site.cell("minfs encrypt"):
                move(site, victims[0])
    finally:
        with site.cell("the mount points"):
            state.end()
    with site.cell("nothing is lost"):
        site.process.kill()
        for disk in DISKS:
            unmount(disk)
        for disk in DISKS:
            mount(disk)
        assert site.start(), said()
        site.files.check()
        if serves and not site.failed:
            assert "/files" not in run("minfs user list") and not works("minfs stat /doomed")
        until("the site is whole again", lambda: is_whole() and "\nSurvives the loss of any 1 disk" in site.report(), BOUND)
    print(f"{name}: {site.cells} cells, {len(site.failed)} failed")
    assert not site.failed


def move(site, name):
    """Moves the directory to a new disk, which takes the place of the old one."""
    run("mkfs.ext4 -q -m 0 -O encrypt next.img 200m")
    mount("next")
    run(f"minfs encrypt {name}/minfs next/minfs {KEY}")
    for place in [name, "next"]:
        unmount(place)
    os.rename("next.img", f"{name}.img")


def rows():
    scopes = {"one": [["d1"], ["d2"]], "most": [["d1", "d2"], ["d1", "d3"]]}
    for kind, scope, when, coded, encrypted in itertools.product(STATES, scopes, ["start", "serving"], *[[False, True]] * 2):
        words = [re.sub("(?<=.)([A-Z])", r"_\1", kind.__name__).lower(), scope, when, *["coded"] * coded, *["encrypted"] * encrypted]
        # The first disk is special: clients know its address, and it leads at first.
        arguments = ("-".join(words), kind, scopes[scope][coded != encrypted], when == "start", coded, encrypted)
        yield arguments[0], lambda arguments=arguments: check_row(*arguments)


if __name__ == "__main__":
    main(dict(rows()), at_once=int(os.environ.get("MINFS_ROWS_AT_ONCE", "3")))
