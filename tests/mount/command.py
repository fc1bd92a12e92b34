"""`minfs mount` as a process: its options, its errors, its end, /etc/fstab, systemd, and `minfs server --mount`."""

import http.client
import json
import os
import shutil
import signal
import socket
import stat
from errno import EACCES, ENOENT, ENOTCONN, EROFS
from pathlib import Path

from harness import PROGRAM, WORK, Mount, check, ended, local, main, minfs, mounts_at, need_root, opened, refused, remote, run
from harness import has_ended, start, until

SERVER = os.environ["MINFS_SERVER"]
PORT = os.environ["FREE_PORT"]
LOG = WORK / "daemons.log"


def isolated(script, *arguments, **options):
    """Runs a script whose mounts nobody else sees."""
    need_root()
    return run("unshare", "--mount", "sh", "-ec", script, "sh", *arguments, **options)


def with_helpers(script, *arguments):
    """Runs a script in a private mount namespace in which the MinFS helpers for mount(8) and umount(8) are installed.

    The working directory contains `minfs`. In the script, `user COMMAND` runs a command as the account `nobody`.
    """
    need_root()
    home = local()
    for name in ("mount", "dev", "sbin"):
        (home / name).mkdir()
    shutil.copy(PROGRAM, home / "minfs")
    for helper in ("mount.minfs", "mount.fuse.minfs", "umount.fuse.minfs"):
        (home / "sbin" / helper).symlink_to(home / "minfs")
    for path in (home, home / "mount"):
        shutil.chown(path, "nobody")
    before = """
        mount -t tmpfs devices dev; mknod -m 666 dev/fuse c 10 229; mount --bind dev/fuse /dev/fuse
        mount -t overlay overlay -o "lowerdir=$PWD/sbin:$(realpath /sbin)" /sbin
        mount -t tmpfs run /run
        user() { HOME=$PWD setpriv --reuid nobody --regid nogroup --clear-groups "$@"; }
        flags() { findmnt --noheadings --output VFS-OPTIONS --mountpoint "$PWD/mount" | sed s/,relatime//; }
        trap 'umount -ilq mount || true' EXIT
    """
    return isolated(before + script, *arguments, cwd=home)


@check
def a_signal_unmounts_also_what_is_in_use_and_stores_buffered_writes(a, b):
    for how in (signal.SIGTERM, signal.SIGINT):
        mount = Mount(remote(a))
        file = os.open(mount.path / how.name, os.O_WRONLY | os.O_CREAT)
        os.write(file, b"buffered")
        mount.stop(how)
        assert (b / how.name).read_text() == "buffered"
        # Its mount has ended, so this fails.
        os.closerange(file, file + 1)


@check
def a_daemon_returns_when_it_is_ready_and_ends_with_its_mount(a, b):
    at = local("with space")
    pid = json.loads(minfs("--json", "mount", "--daemon", "--log-file", LOG, remote(a), at.name, cwd=WORK))["pid"]
    (at / "f").write_text("content")
    assert (os.getsid(pid), os.readlink(f"/proc/{pid}/cwd")) == (pid, "/")
    assert f"mounted {remote(a)} at {at}" in LOG.read_text()
    run("fusermount3", "-u", at)
    until("the daemon ends", lambda: has_ended(pid))
    assert (b / "f").read_text() == "content"


@check
def errors_have_their_message_and_exit_code(a, b):
    at = local()
    (a / "file").touch()
    for way in ([], ["--daemon", "--log-file", LOG]):
        for arguments, code, words in [
            (["/missing", at], 3, "/missing"),
            ([remote(a / "file"), at], 3, "no directory"),
            (["--at", "no-snapshot", at], 3, "no snapshot or time"),
            ([at / "missing"], 8, "mkdir -p"),
            ([a.parent], 8, "mounted already"),
            (["-o", "ro,colour=blue", at], 2, "colour=blue"),
            (["-o", "cache_size=much", at], 2, "cache_size=much"),
            (["--server", f"127.0.0.1:{PORT}", "--timeout", "50ms", at], 6, PORT),
        ]:
            assert words in minfs("mount", *way, *arguments, code=code), arguments
    assert not mounts_at(at)


@check
def a_mount_takes_the_place_of_a_killed_one(a, b):
    (a / "f").write_text("content")
    killed = Mount(remote(a))
    killed.kill()
    refused(ENOTCONN, os.listdir, killed.path)
    with Mount(remote(a), at=killed.path) as again:
        assert (len(mounts_at(again.path)), os.listdir(again.path)) == (1, ["f"])


@check
def read_only_and_past_mounts_refuse_changes(a, b):
    (a / "f").write_text("then")
    minfs("snapshot", "create", "then")
    (a / "f").write_text("now")
    for options, content in [(["--read-only"], "now"), (["--at", "then"], "then")]:
        with Mount(*options, remote(a)) as mount:
            assert (mount.path / "f").read_text() == content
            refused(EROFS, os.unlink, mount.path / "f")


@check
def a_renamed_directory_keeps_its_past(a, b):
    (a / "top/docs/below").mkdir(parents=True)
    (a / "top/docs/below/f").write_text("then")
    minfs("snapshot", "create", "unrenamed")
    for old, new in [("top/docs/below", "moved"), ("top/docs", "top/once"), ("top/once", "top/twice"), ("top", "other")]:
        (a / old).rename(a / new)
    (a / "other/twice").chmod(0o700)
    (a / "top/docs").mkdir(parents=True)
    with Mount("--at", "unrenamed", remote(a / "top/docs")) as then:
        places = [".past/unrenamed/top/docs", "top/docs/.past/unrenamed", "other/twice/.past/unrenamed"]
        for docs in [then.path, *(b / place for place in places)]:
            assert (os.listdir(docs), os.listdir(docs / "below"), (docs / "below/f").read_text()) == (["below"], ["f"], "then")
            assert docs.stat().st_mode != (a / "other/twice").stat().st_mode
    assert "unrenamed" in os.listdir(b / "moved/.past")


@check
def the_watchdog_needs_no_shell(a, b):
    need_root()
    script = 'mount --bind /dev/null /bin/sh; exec "$@"'
    mount = Mount(remote(a), before=["unshare", "--mount", "sh", "-ec", script, "sh"])
    with mount:
        os.listdir(f"/proc/{mount.process.pid}/root{mount.path}")
        [watchdog] = " ".join(it.read_text() for it in Path(f"/proc/{mount.process.pid}/task").glob("*/children")).split()
        until("it has its name", lambda: Path(f"/proc/{watchdog}/comm").read_text() == "fuse-watchdog\n")
        assert os.readlink(f"/proc/{watchdog}/fd/1").endswith("/abort")
        mount.kill()
    until("the watchdog ends", lambda: has_ended(watchdog))


@check
def it_has_metrics_and_tells_systemd(a, b):
    def page(path):
        connection = http.client.HTTPConnection("127.0.0.1", PORT)
        connection.request("GET", path)
        return connection.getresponse().read().decode()

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(WORK / "notify"))
        systemd.settimeout(60)
        with Mount("--monitoring-port", PORT, env=os.environ | {"NOTIFY_SOCKET": str(WORK / "notify")}) as mount:
            assert systemd.recv(100) == b"READY=1"
            os.listdir(mount.path)
            assert page("/ready") == "ready\n" and "\nminfs_mount_" in page("/metrics")


@check
def fstab_mounts_it(a, b):
    (a / "f").write_text("content")
    helpers, first, second = local(), local(), local()
    (helpers / "mount.minfs").symlink_to(PROGRAM)
    (helpers / "mount.fuse.minfs").symlink_to(PROGRAM)
    options = f"server=127.0.0.1:{PORT},server={SERVER},log_file={LOG},_netdev,nofail,x-systemd.mount-timeout=60"
    (helpers / "fstab").write_text(
        f"minfs:{remote(a)} {first} minfs {options},ro,noexec 0 0\nminfs:{remote(a)} {second} fuse.minfs defaults,{options} 0 0\n"
    )
    script = """
        mount -t overlay overlay -o "lowerdir=$1:$(realpath /sbin)" /sbin
        trap 'umount -n "$2" "$3"' EXIT
        # The second one finds them mounted.
        mount -n -a --fstab "$1/fstab"
        mount -n -a --fstab "$1/fstab"
        grep -c -e "$2 fuse.minfs ro,nosuid,nodev,noexec" -e "$3 fuse.minfs rw,nosuid,nodev" /proc/self/mounts
        cp "$2/f" "$3/copy"
        mount -n -t minfs -o "$4" minfs:/missing "$1" || echo "exit $?"
    """
    environment = {name: value for name, value in os.environ.items() if name != "MINFS_SERVER"}
    said = isolated(script, helpers, first, second, options, env=environment).splitlines()
    assert (said[0], said[2]) == ("2", "exit 32") and "/missing" in said[1], said
    assert (b / "copy").read_text() == "content"


@check
def suid_and_dev_hold_only_where_they_are_written_and_a_remount_keeps_them(a, b):
    script = """
        try() { mount "$@"; flags; }
        cycle() {
            try -o remount,ro "$@" mount
            ! touch mount/f 2>/dev/null || echo written
            try -o remount,rw "$@" mount
            touch mount/f
        }
        line() { echo "minfs:$1 $PWD/mount fuse.minfs $2 0 0" >fstab; }
        line "$1" "$2,suid,dev"
        try --fstab fstab mount; cycle; try -o remount,nosuid mount; umount mount
        try --fstab fstab -t minfs -o "$2,dev" "minfs:$1" mount; umount mount
        line "$1" "$2,defaults"
        try --fstab fstab -a; cycle --fstab fstab; umount mount
        # Only mount.fuse3, and then no helper.
        umount -l /sbin
        mount -t tmpfs bin /usr/local/bin; ln -s "$PWD/minfs" /usr/local/bin
        try --fstab fstab mount; cycle; cycle --internal-only
    """
    said = with_helpers(script, remote(a), f"server={SERVER},log_file={LOG}").split()
    safe = ["rw,nosuid,nodev", "ro,nosuid,nodev", "rw,nosuid,nodev"]
    assert said == ["rw", "ro", "rw", "rw,nosuid", "rw,nosuid", *safe, *safe, *safe[1:]], said


@check
def umount_and_remount_return_when_closed_files_are_stored(a, b):
    script = """
        top=$1
        try() {
            as=$1 n=$((n + 1)); shift
            ./minfs mkdir -q "$top/$n"; ./minfs chown -q nobody "$top/$n"
            said=$($as ./minfs --json mount --daemon --log-file "$as.log" "$top/$n" mount)
            $as sh -c 'for f in 1 2 3; do head -c 100000 minfs >mount/$f; done'
            "$@"
            kill -KILL "$(echo "$said" | sed 's/.*"pid":\\([0-9]*\\).*/\\1/')" 2>/dev/null || true
        }
        try env umount "$PWD/mount"; try env umount -l mount; try env umount -f mount
        try user umount mount; try user user umount mount
        try env mount -o remount,ro mount
        while stat -f mount >/dev/null 2>&1; do :; done
        umount "$PWD/mount"; flags
    """
    assert with_helpers(script, remote(a)) == ""
    # The leases of a killed mount would delay a listing.
    for mount in minfs("mounts").splitlines():
        if remote(a) in mount:
            start(PROGRAM, "mounts", "--end", mount.split()[0]).communicate()
    assert [path.stat().st_size for path in b.glob("*/*")] == [100_000] * 18


@check
def umount_reports_a_loss(a, b):
    minfs("quota", remote(a), "--bytes", "1K")
    script = """
        ./minfs mount --daemon --log-file log "$1" mount
        python3 -c 'import os, subprocess, sys
file = os.open("mount/f", os.O_WRONLY | os.O_CREAT)
for size in (1, 5000): os.write(file, bytes(size))
print("exit", subprocess.run(["umount", os.path.abspath("mount")]).returncode)'
    """
    said = with_helpers(script, remote(a))
    assert "writes were lost" in said and "exit 32" in said, said


@check
def mounts_stop_before_the_servers_of_their_machine(a, b):
    def names(unit, key):
        lines = Path(f"ops/{unit}.service").read_text().splitlines()
        return [name for line in lines if line.startswith(f"{key}=") for name in line.partition("=")[2].split()]

    assert "minfs-servers.target" in names("minfs-mount@", "After")
    for server in ("metaserver", "dataserver", "dataserver@", "minfs-server"):
        assert "minfs-servers.target" in set(names(server, "Before")) & set(names(server, "Wants")), server


@check
def a_user_mounts_with_fusermount3_or_is_told_what_is_missing(a, b):
    need_root()
    home = local()
    shutil.copy(PROGRAM, home / "minfs")
    (home / "mount").mkdir()
    (home / "fuse.conf").touch()
    for path in (home, home / "mount", a):
        shutil.chown(path, "nobody")
    # As on most machines, /dev/fuse is open to all: in this namespace only.
    script = """
        cd "$1"; mkdir dev; mount -t tmpfs devices dev; mknod -m 666 dev/fuse c 10 229; mknod -m 600 dev/closed c 10 229
        mount --bind fuse.conf /etc/fuse.conf
        user() { HOME=$PWD setpriv --reuid nobody --regid nogroup --clear-groups "$@"; }
        mount --bind dev/closed /dev/fuse
        user ./minfs mount mount || echo "exit $?"
        mount --bind dev/fuse /dev/fuse
        user ./minfs mount --allow-other mount || echo "exit $?"
        kill -KILL "$(user ./minfs --json mount --daemon "$2" mount | sed 's/.*"pid":\\([0-9]*\\).*/\\1/')"
        while user stat -f mount >/dev/null 2>&1; do :; done
        user ./minfs mount --daemon "$2" mount
        user sh -c 'echo content >mount/f'
        ls mount 2>&1 || true
        user fusermount3 -u mount
        mount --bind /dev/null "$(command -v fusermount3)"
        user ./minfs mount mount || echo "exit $?"
    """
    said = isolated(script, home, remote(a))
    for words in ["cannot open /dev/fuse", "user_allow_other", os.strerror(EACCES), "fusermount3"]:
        assert words in said, said
    assert said.count("exit 8") == 3, said
    assert ((b / "f").read_text(), (b / "f").owner()) == ("content\n", "nobody")
    assert stat.S_IMODE((home / ".local/state/minfs/mount.log").stat().st_mode) == 0o600


@check
def the_server_mounts_itself_and_unmounts_before_it_stops(a, b):
    def serve():
        server = start(PROGRAM, "server", "--s3", "127.0.0.1:0", "--data", data, "--mount", at)
        assert "MinFS is ready.\n" in iter(server.stdout.readline, "")
        return server

    data, at = local() / "data", local() / "new"
    server = serve()
    with opened(at / "synced") as file:
        os.write(file, bytes(100_000))
        os.fsync(file)
    server.kill()
    server.wait()
    server = serve()
    assert (at / "synced").read_bytes() == bytes(100_000)
    file = os.open(at / "buffered", os.O_WRONLY | os.O_CREAT)
    os.write(file, b"buffered")
    server.terminate()
    ended(server)
    os.closerange(file, file + 1)
    assert not mounts_at(at)
    server = serve()
    assert (at / "buffered").read_text() == "buffered"
    server.terminate()
    ended(server)


@check
def an_ordinary_account_writes_in_the_mount_of_its_server(a, b):
    script = """
        mkfifo said
        user sh -c 'echo $$; exec ./minfs server --s3 127.0.0.1:0 --data data --mount mount' >said &
        exec 3<said; read -r pid <&3; trap 'kill "$pid"; wait' EXIT
        grep -q "MinFS is ready" <&3
        export MINFS_SERVER=$(sed -n 's/.*grpc_addr: "\\(.*\\)".*/\\1/p' data/config.yaml)
        user sh -ec 'echo put >note; ./minfs mkdir /box; ./minfs put note /box/note; ./minfs put note /foreign
            ./minfs chown 7:7 /foreign
            cd mount; echo more >>box/note; cp box/note copy; chmod 600 box/note; mv copy box' >/dev/null
        user stat -c %U:%G mount mount/box/note
        user sh -c 'echo more >>mount/foreign' 2>/dev/null || echo "not its own"
        ls mount 2>/dev/null || echo "not for others"
        ./minfs cat /box/copy
    """
    said = with_helpers(script).splitlines()
    assert said == ["nobody:nogroup", "nobody:nogroup", "not its own", "not for others", "put", "more"], said


@check
def a_mount_follows_its_token_file_and_has_only_those_rights(a, b):
    def link(name):
        (home / "next").symlink_to(name)
        (home / "next").rename(home / "token")

    def is_readable():
        try:
            return (mount.path / "f").read_text() == "content"
        except PermissionError:
            return False

    home = local()
    server = start(PROGRAM, "server", "--s3", "127.0.0.1:0", "--data", home / "data")
    try:
        assert "MinFS is ready.\n" in iter(server.stdout.readline, "")
        address = (home / "data/config.yaml").read_text().split('grpc_addr: "')[1].split('"')[0]
        there = {"env": os.environ | {"MINFS_SERVER": address}, "cwd": home}
        (home / "f").write_text("content")
        commands = """mkdir -p /anna/out /secret; put f /anna/f; snapshot create s; mv /secret /anna/in; mv /anna/out /out;
            user add anna; user grant anna read /anna; user token anna --to valid"""
        for command in commands.split(";"):
            minfs(*command.split(), **there)
        minfs("token", "narrow", "--for", "1ms", "--to", "expired", cwd=home, env=os.environ | {"MINFS_TOKEN_FILE": "valid"})
        link("valid")
        with Mount("--no-read-leases", "--token-file", "token", "/anna", **there) as mount:
            # The past of a renamed directory needs a right at both of its places.
            refused(EACCES, os.listdir, mount.path / ".past/s/out")
            refused(ENOENT, os.listdir, mount.path / "in/.past/s")
            link("expired")
            until("it is refused", lambda: not is_readable())
            assert not any(is_readable() for _ in range(20))
            assert mount.log.read_text().count("the servers refuse: the token of anna has expired") == 1
            link("valid")
            until("it has the new token", is_readable)
    finally:
        server.terminate()
        ended(server)


main()
