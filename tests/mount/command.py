"""`minfs mount` as a process: its options, its errors, its end, /etc/fstab, systemd, and `minfs server --mount`."""

import http.client
import json
import os
import shutil
import signal
import socket
import stat
from errno import EACCES, ENOTCONN, EROFS

from harness import PROGRAM, WORK, Mount, check, ended, local, main, minfs, mounts_at, need_root, opened, refused, remote, run
from harness import has_ended, start, until

SERVER = os.environ["MINFS_SERVER"]
PORT = os.environ["FREE_PORT"]
LOG = WORK / "daemons.log"


def isolated(script, *arguments, **options):
    """Runs a script whose mounts nobody else sees."""
    need_root()
    return run("unshare", "--mount", "sh", "-ec", script, "sh", *arguments, **options)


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


main()
