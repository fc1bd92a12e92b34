"""`minfs server` with several disks, which are loop devices with ext4: each is pulled, missing, stale or new. And erasure coding there."""

import fcntl
import json
import os
import shutil
import struct
import time
from pathlib import Path

from hosts import KEYS, data_server, main, meta_server, random_file, run, start_server, stop, tests_in, until, works

NOBODY = "setpriv --reuid 4711 --regid 4711 --clear-groups"


def plug(name, size="400m"):
    """Mounts the disk, which is made if it is missing."""
    if not Path(f"{name}.img").exists():
        run(f"mkfs.ext4 -q -m 0 {name}.img {size}")
    os.makedirs(name, exist_ok=True)
    run(f"mount -o loop {name}.img {name}")


def pull(name):
    """From now on each call to the disk fails, and what was not flushed is lost."""
    shut_down, without_flush = 0x8004587D, 2
    root = os.open(name, os.O_RDONLY)
    fcntl.ioctl(root, shut_down, struct.pack("I", without_flush))
    os.close(root)
    run(f"umount --lazy {name}")
    # Processes that still have it open keep the old loop device.
    os.rename(f"{name}.img", "pulled.img")
    run(f"cp --sparse=always pulled.img {name}.img")
    os.remove("pulled.img")


def renew(name):
    os.remove(f"{name}.img")
    plug(name)
    assert "is used now" in run(f"minfs replace-disk {name}")


def said():
    return Path("server.log").read_text()


def serve(disks, more=""):
    return start_server(f"minfs server {' '.join(f'--data {name}' for name in disks)} --s3 127.0.0.1:9000 {more}")


def new_disks(count, size="400m"):
    disks = [f"d{number}" for number in range(1, count + 1)]
    for name in disks:
        plug(name, size)
    return disks


def s3(path, more="", key=None):
    key = key or ":".join(KEYS.values())
    sign = f"--aws-sigv4 aws:amz:us-east-1:s3 -u {key} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
    return f"curl -sSf -m 60 {sign} {more} http://127.0.0.1:9000{path}"


class Files:
    """What was stored, by its path."""

    def __init__(self):
        self.known = {}

    def put(self, sizes=(10, 50_000, 700_000)):
        for size in sizes:
            path = f"/files/{len(self.known)}"
            random_file("file", size)
            run(f"minfs put file {path}")
            self.known[path] = Path("file").read_bytes()

    def check(self, *doors):
        for path, content in self.known.items():
            for door in doors or ["minfs get {} got"]:
                Path("got").unlink(missing_ok=True)
                run(door.format(path))
                assert Path("got").read_bytes() == content, (door, path)


def is_whole():
    return works("minfs fsck") and works("minfs fsck --deep")


def replicas(path):
    return json.loads(run(f"minfs replicas --json {path}"))["files"][0]["expected_replicas"]


def meta_servers():
    return run("minfs node list", code=None).count(" votes")


def serving(*count_and_size):
    """New disks, the files that are stored on them, and their server."""
    disks, files = new_disks(*count_and_size), Files()
    process = serve(disks, "--bucket files")
    files.put()
    return disks, files, process


def test_files_users_and_keys_survive_each_disk():
    disks, files = new_disks(4), Files()
    process = serve(disks, "--bucket files")
    run("minfs user add anna")
    run("minfs user grant anna read /files")
    key = ":".join(run(["sh", "-c", "minfs user key anna 2>/dev/null"]).split())
    doors = ["minfs get {} got", s3("{}", "-o got", key)]
    run("minfs user token anna --to token")
    os.chmod("token", 0o644)
    shutil.copy(shutil.which("minfs"), "minfs")
    doors.append(f"sh -c '{NOBODY} env MINFS_TOKEN_FILE=token ./minfs cat {{}} >got'")
    for name in disks:
        files.put()
        pull(name)
        files.put()
        files.check(*doors)
        until("it names the disk", lambda name=name: f"/{name} is not used" in said())
        # Whichever MetaServer leads now, and whichever is asked.
        for port in range(9090, 9093):
            for token in ["", "MINFS_TOKEN_FILE=token"]:
                assert not works(f"{NOBODY} env {token} ./minfs --timeout 1s --server localhost:{port} mkdir /files/new")
        assert "403" in run(s3("/files/new", "-T file", key), code=22)
        assert "403" in run("curl -sSf http://127.0.0.1:9000/files/0", code=22)
        stop(process)
        process = serve(disks)
        files.put()
        files.check(*doors)
        assert os.listdir(name) == [], "it has written to the mount point"
        plug(name)
        until("the stale disk is used again", lambda: "is used again" in said() and is_whole())
    stop(process)
    # The labels count, not the order.
    serve(disks[::-1])
    files.check(*doors)


def test_a_server_takes_more_disks_and_new_ones():
    disks, files = new_disks(3), Files()
    process = serve(disks[:1], "--bucket files")
    files.put()
    for count in [2, 3]:
        stop(process)
        process = serve(disks[:count])
        files.put()
        until("all files have more replicas", lambda count=count: replicas("/files/2") == count and is_whole())
    for name in disks:
        pull(name)
        until("it names the disk", lambda name=name: f"/{name} is not used" in said())
        renew(name)
        until("the new disk is filled", lambda name=name: f"/{name} is used again" in said() and is_whole() and meta_servers() == 3)
        files.put()
    files.check()


def test_drained_disks_give_up_their_meta_servers():
    disks, files = new_disks(6), Files()
    process = serve(disks[:3], "--bucket files")
    files.put()
    assert "Survives the loss of any 1 disk." in until("it is known", lambda: "Survives" in (line := run("minfs cluster")) and line)
    stop(process)
    process = serve(disks)
    for number in range(1, 4):
        run(f"minfs node drain localhost:800{number}")
    stop(process)
    serve(disks[3:])
    files.check()
    assert meta_servers() == 3


def test_a_drain_counts_devices():
    new_disks(3)
    process = serve(["d1/a", "d1/b", "d2/a", "d3/a"], "--bucket files")
    assert "2 devices would be left" in run("minfs node drain disk3", code=None)
    Files().put()
    run("minfs node drain disk1")
    stop(process)
    serve(["d1/b", "d2/a", "d3/a"])
    until("nothing is at risk", lambda: "\nSurvives the loss of any 1 disk" in run("minfs cluster", code=None))


def test_a_new_disk_on_the_device_of_another_one_gives_up_its_meta_server():
    disks, files, _ = serving(3)
    pull("d1")
    until("it names the disk", lambda: "/d1 is not used" in said())
    run("mkdir d2/below")
    run("mount --bind d2/below d1")
    run("minfs replace-disk d1")
    until("each device has one", lambda: "/d1 is used again" in said() and meta_servers() == 2 and is_whole())
    until("zones stand for the devices", lambda: run("minfs cluster", code=None).count(" disk:") == 3)
    pull("d2")
    files.check()


def test_a_forgotten_disk_gives_up_its_meta_server():
    disks, files, _ = serving(4)
    pull("d1")
    until("it is forgotten", lambda: works("minfs node forget disk1"), 120)
    until("nothing is at risk", lambda: "\nSurvives the loss of any 1 disk" in run("minfs cluster", code=None), 120)
    pull("d2")
    files.check()


def test_either_of_two_disks_goes_on_alone():
    disks, files, _ = serving(2)
    for round_, name in enumerate(disks, 1):
        until("the witness lists both", lambda: any(len(json.loads(it.read_text())["current"]) == 2 for it in Path("state/minfs").glob("witness-" + 16 * "?")))
        pull(name)
        files.check()
        plug(name)
        until("both have everything", lambda round_=round_: said().count("is used again") == round_ and meta_servers() == 2 and is_whole())
        files.put()
    files.check()


def test_an_outdated_one_of_two_disks_serves_only_when_asked():
    disks, files, process = serving(2)
    stop(process)
    run("umount d2")
    run("cp --sparse=always d2.img image")
    process = serve(disks)
    run("minfs rm /files/0")
    stop(process)
    run("umount d1")
    plug("d2")
    assert "/d2 is outdated" in run("minfs server d1 d2", code=1)
    # An old image is outdated, too, although no disk has served alone since.
    plug("d1")
    process = serve(disks)
    until("both vote", lambda: meta_servers() == 2)
    stop(process)
    run("umount d1 d2")
    run("cp --sparse=always image d2.img")
    plug("d2")
    assert "/d2 is outdated" in run("minfs server d1 d2", code=1)
    shutil.rmtree(os.environ["XDG_STATE_HOME"])
    assert "/d2 may be outdated" in run("minfs server d1 d2", code=1)
    serve(disks, "--alone")
    files.check()


def test_a_witness_counts_only_where_it_can_do_its_job():
    disks, files = new_disks(2), Files()
    os.environ.update(HOME=os.path.abspath("d1/home"), XDG_STATE_HOME=os.path.abspath("d1/state"))
    stop(serve(disks))
    assert not list(Path("d1").rglob("witness-*")), "it would be away with its disk"
    plug("state", "16m")
    os.environ["XDG_STATE_HOME"] = os.path.abspath("state")
    serve(disks, "--bucket files")
    files.put()

    def survives():
        return "\nSurvives the loss of any 1 disk" in run("minfs cluster", code=None)

    until("one disk may be lost", survives)
    until("it is read-only", lambda: works("mount -o remount,ro state"))
    until("both disks are needed", lambda: not survives())
    assert "PROBLEM: neither disk can serve without the other" in run("minfs cluster", code=None)
    run("mount -o remount,rw state")
    until("one disk may be lost again", survives)
    run("fsfreeze -f state")
    pull("d2")
    until("the failed disk is shown", lambda: "/d2 is not used" in run("minfs --timeout 3s cluster", code=None))
    until("the witness is shown", lambda: "its disk hangs" in said())
    run("fsfreeze -u state")
    files.check()


def damage(path, change):
    """Changes a file as a failing disk does: its time stays."""
    before = os.stat(path)
    Path(path).write_bytes(change(Path(path).read_bytes()))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def test_damaged_small_files_cost_at_most_their_disk():
    disks, files = new_disks(3), Files()
    stop(serve(disks))
    configure("history: {keep: 7d}")
    process = serve(disks, "--bucket files")
    files.put()
    good = Path("d1/config.yaml").read_bytes()
    for change in [lambda text: text.replace(b"keep: 7d", b"keep: 3d"), lambda text: text[: len(text) // 2], lambda text: text[:-20]]:
        stop(process)
        damage("d2/config.yaml", change)
        process = serve(disks)
        assert "d2/config.yaml" in said()
        assert [Path(name, "config.yaml").read_bytes() for name in disks] == [good] * 3
    stop(process)
    damage("d1/blocks/cluster", lambda text: bytes(len(text)))
    serve(disks)
    until("it is a problem", lambda: "/d1 is not used: the MetaServers refuse its blocks" in run("minfs cluster", code=None))
    files.check()


def test_disks_without_any_inode_start_and_delete():
    disks, files, process = serving(3, "80m")

    def take_inodes():
        for name in disks:
            run(["sh", "-c", f"cd {name}; seq -f {time.monotonic()}-%g {os.statvfs(name).f_ffree} | xargs touch"], code=None)
        has_given_all = all(len(os.listdir(f"{name}/meta/raft/inodes")) <= 32 for name in disks)
        return has_given_all and not any(os.statvfs(name).f_ffree for name in disks)

    for _ in range(2):
        # Another program also takes the inodes that the reserve gives back.
        until("no inode is free", take_inodes)
        until("new names are refused", lambda: not works(f"minfs --timeout 2s mkdir /{time.monotonic()}"))
        run(f"minfs rm {files.known.popitem()[0]}")
        stop(process)
        process = serve(disks)
        files.check()


def test_a_full_disk_holds_back_only_what_is_new():
    disks, files, process = serving(1, "200m")
    stop(process)
    Path("secret").write_text("s" * 40)
    Path("setup.yaml").write_text("buckets: {files: , fresh: }\nusers: {anna: {keys: {KEY1: {secret_file: secret}}}}")
    for _ in range(2):
        run(["sh", "-c", "cat /dev/zero >>d1/fill; sync -f d1"], code=None)
    began = time.monotonic()
    serve(disks, "--bucket files,one,two,three --apply setup.yaml")
    assert time.monotonic() - began < 25, "it has waited for the timeout of a change"
    files.check(s3("{}", "-o got"))
    shown = run("minfs cluster", code=None)
    assert all(name in shown for name in ["bucket one", "bucket three", "bucket fresh"]), shown
    run("minfs rm /files/0")
    log_size = sum(file.stat().st_size for file in Path("d1/meta/raft/log").glob("*.wal"))
    assert log_size < 512 << 10, "the zeros that the log writes in advance have taken the last free space"
    os.remove("d1/fill")
    until("the rest is done", lambda: "PROBLEM" not in run("minfs cluster", code=None))
    assert run("minfs ls /").split() == ["files", "fresh", "one", "three", "two"]


def test_a_restore_goes_on_with_more_disks():
    files = Files()
    process = serve(["first"], "--bucket files")
    files.put([8_000_000] * 7)
    os.mkdir("place")
    run("minfs backup create --with-content place")
    stop(process)
    plug("small", "60m")
    assert "add space, and repeat" in run("minfs server small --restore place", code=1)
    serve(["small", *new_disks(2)], "--restore place")
    files.check()


def test_two_directories_of_one_device_are_one_replica_and_one_capacity():
    new_disks(2)
    serve(["d1/a", "d1/b", "d2/a"], "--bucket files")
    (files := Files()).put()
    assert json.loads(run("minfs df --json"))["capacity"] < 800 << 20
    pull("d2")
    assert not works("minfs --timeout 2s put file /files/new"), "both replicas are on one device"
    until("it names the disk", lambda: "/d2/a is not used" in said())
    files.check()


def test_a_mount_point_of_fstab_without_its_disk_stays_empty():
    run("cp -a /etc etc")
    Path("etc/fstab").unlink(missing_ok=True)
    Path("etc/fstab").write_text(f"/dev/gone {os.getcwd()}/d1 ext4 nofail 0 2\n")
    run("mount --bind etc /etc")
    os.mkdir("d1")
    for command in ["server d1/minfs", "server a b d1/minfs", "replace-disk d1/minfs"]:
        assert "/d1/minfs is not mounted" in run(f"minfs {command}", code=None) and not os.listdir("d1")
    plug("d1")
    serve(["d1/minfs"])


def test_directories_of_one_device_and_of_two_servers_are_named():
    stop(serve(["a", "b", "c"]))
    assert "/b are on one device, and count as one disk" in said()
    os.rename("c", "away")
    process = serve(["a", "b", "c"])
    assert "remove" not in said() and meta_servers() == 3, said()
    stop(process)
    os.rename("away", "c")
    stop(serve(["other"]))
    assert "another server" in run("minfs server --data a --data b --data other", code=1)
    assert "no server has taken it" in run("minfs replace-disk typo")
    assert "not empty" in run("minfs replace-disk a", code=None)


def test_a_full_disk_and_damaged_settings_stop_no_start():
    disks, files, process = serving(4)
    stop(process)
    random_file("d2/config.yaml", 300)
    for name in disks:
        run(["sh", "-c", f"cat /dev/zero >{name}/fill"], code=None)
        process = serve(disks)
        files.put()
        files.check()
        stop(process)
        os.remove(f"{name}/fill")
    Path("d3/config.yaml").write_text("raft: {")
    assert "Delete that file" in run(f"minfs server {' '.join(disks)}", code=1)
    os.remove("d3/config.yaml")
    serve(disks)
    files.check()


def coding():
    return json.loads(run("minfs erasure --json"))["progress"] or {}


def is_coded(size):
    progress = coding()
    return progress.get("coded_bytes") == size and progress["waiting_bytes"] == progress["surplus_blocks"] == 0


def stored(disks):
    return sum(path.stat().st_size for name in disks for path in Path(name, "blocks").glob("*/*/*/*.dat"))


def test_coded_files_survive_two_disks_and_a_third_deletes_nothing():
    disks, files = new_disks(6), Files()
    stop(serve(disks))
    configure("scheduler: {erasure_delay: 0s, balance_rate: 0}")
    os.mkdir("mnt")
    os.mkdir("place")
    process = serve(disks, "--bucket files --mount mnt")
    doors = ["minfs get {} got", s3("{}", "-o got"), "dd if=mnt{} of=got bs=1M iflag=direct"]
    sizes = [300_001, 1 << 20, (9 << 20) + 3]
    files.put([*sizes, 5000])
    run("minfs snapshot create before")
    run("minfs erasure 4+2")
    until("all is coded", lambda: is_coded(sum(sizes)))
    until("the replicas are gone", lambda: stored(disks) < 1.51 * sum(sizes))
    assert is_whole()
    assert "2 disks" in run("minfs cluster")

    with open("mnt/files/2", "r+b") as file:
        os.pwrite(file.fileno(), b"changed", 5 << 20)
    before = files.known["/files/2"]
    files.known["/files/2"] = before[: 5 << 20] + b"changed" + before[(5 << 20) + 7 :]
    for name in ["d2", "d3"]:
        pull(name)
        files.check(*doors)
    run("minfs get --at before /files/2 got")
    assert Path("got").read_bytes() == before

    # It has no MetaServer.
    pull("d6")
    left, began = stored(disks), time.monotonic()
    assert "needs 4 of its 6 shards" in run("minfs get /files/1 got", code=None)
    assert time.monotonic() - began < 30
    until("fsck knows it", lambda: "missing" in run("minfs fsck", code=None))
    assert stored(disks) == left
    plug("d6")
    renew("d2")
    renew("d3")
    until("the shards are rebuilt", is_whole, 120)
    for name in ["d1", "d4"]:
        pull(name)
    files.check(*doors)
    for name in ["d1", "d4"]:
        plug(name)

    until("all disks are back", is_whole)
    run("minfs backup create --with-content place")
    run("minfs erasure off")
    until("the replicas are back", lambda: is_coded(0) and 3 <= stored(disks) / sum(sizes) < 3.01, 120)
    files.check(*doors)
    stop(process)
    serve(["restored"], "--restore place")
    files.check()


def configure(line):
    with open("d1/config.yaml", "a") as config:
        config.write(line + "\n")


def test_full_disks_are_coded_and_what_needs_space_says_how_much():
    disks, files = new_disks(3, "100m"), Files()
    stop(serve(disks))
    configure("scheduler: {erasure_delay: 0s, fsck_interval: 1s}")
    process = serve(disks, "--bucket files --scrub-rate 100M")

    def fill():
        random_file("probe", 4 << 20)
        while works("minfs --timeout 3s put probe /files/probe"):
            run(f"minfs mv /files/probe /files/{len(files.known)}")
            files.known[f"/files/{len(files.known)}"] = Path("probe").read_bytes()
            until("the space is reported", lambda: works("minfs fsck") and "0 written just now" in run("minfs fsck"))
        return sum(map(len, files.known.values()))

    size = fill()
    assert size > 30 << 20
    run("minfs erasure 2+1 --yes")
    until("all is coded", lambda: is_coded(size), 180)
    assert "2+1" in run("minfs stat /files/0") and "erasure-coded" in run("minfs df") and "erasure-coded" in run("minfs fsck")
    until("the space is back", lambda: works("minfs put probe /files/more"))
    run("minfs rm /files/more")
    files.put([6 << 20])
    until("the new files are coded", lambda: is_coded(size + (10 << 20)), 120)
    refusal = run("minfs erasure off", code=5)
    assert "MiB of that are missing" in refusal and "The history then expires early" in refusal
    assert "MiB of that are missing" in run("minfs replicas --set 4 /", code=None)
    files.check()
    os.mkdir("place")
    run("minfs backup create --with-content place")
    stop(process)
    plug("small", "48m")
    assert "MiB of that are missing" in run("minfs server small --restore place", code=1)

    stop(serve(["large"], "--restore place"))
    for name in ["d4", "d5"]:
        plug(name, "48m")
    serve(["large", "d4", "d5"])
    until("growing says what is missing", lambda: "MiB of that are missing" in run("minfs cluster", code=None))
    files.check()


def test_coding_outlasts_another_default_factor():
    disks, files = new_disks(4), Files()
    stop(serve(disks))
    configure("scheduler: {erasure_delay: 0s, fsck_interval: 1s}")
    process = serve(disks, "--bucket files")
    files.put([1 << 20])
    run("minfs erasure 2+1 --yes")
    until("it is coded", lambda: is_coded(1 << 20))
    stop(process)
    configure("cluster: {default_replication: 2}")
    serve(disks)
    files.put([2 << 20])
    assert "nothing was changed" in run("minfs erasure 2+1")
    until("the new file is coded, too", lambda: is_coded(3 << 20))
    run("minfs erasure 3+1 --yes")
    until("both have the new scheme", lambda: is_coded(3 << 20) and all("3+1" in run(f"minfs stat {path}") for path in files.known))
    for name in ["d1", "d2"]:
        for path in Path(name, "blocks").glob("*/*/*/*.dat"):
            path.unlink()
    assert "503" in run(s3("/files/1", "-o got"), code=22)
    assert "503" in run(s3("/files/copy", "-X PUT -H 'x-amz-copy-source: files/1'"), code=22)
    until("fsck names the shards", lambda: "3+1 shards wanted" in run("minfs fsck", code=None))


def test_one_deep_check_finds_all_lost_blocks_of_a_file():
    serve(disks := new_disks(3), "--bucket files")
    (files := Files()).put([13 << 20])
    until("all replicas are there", is_whole)
    os.mkdir("backups")
    run("minfs backup create --with-content backups")
    for path in [path for name in disks for path in Path(name, "blocks").glob("*/*/*/*.dat")]:
        with open(path, "r+b") as file:
            file.seek(100_000)
            file.write(b"rot")
    run("minfs fsck --deep", code=10)
    until("the leader knows of them", lambda: "4 blocks cannot be repaired" in run("minfs fsck", code=None))
    run("minfs backup repair backups")
    files.check()


def test_a_drain_keeps_the_shards_spread():
    meta_server("127.0.0.1", 3, scheduler="erasure_delay: 0s, fsck_interval: 1s")
    for number in range(1, 4):
        data_server(number, f"127.0.0.1{number}")
    run("minfs mkdir /files")
    Files().put([1 << 20])
    assert "survives less" in run("minfs erasure 2+1", code=None)
    run("minfs erasure 2+1 --yes")
    until("all is coded", lambda: is_coded(1 << 20))
    data_server(4, "127.0.0.11")
    assert "at most 1 of them on a host" in run("minfs node drain d2", code=None)
    run("minfs node drain d1")
    assert is_whole()


def test_a_start_without_a_leader_blames_no_working_disk():
    disks, files, process = serving(3)
    stop(process)
    # Block the Raft ports. The rule must come before the kernel's rule for local addresses.
    block = "pref 1 ipproto tcp dport 10090-10092 prohibit"
    families = [family for family in ("-4", "-6") if works(f"ip {family} rule")]
    for family in families:
        for change in ("add pref 2 lookup local", "del pref 0", f"add {block}"):
            run(f"ip {family} rule {change}")
    began = time.monotonic()
    refusal = run("minfs server --data d1 --data d2 --data d3", code=None)
    assert "No disk is missing" in refusal and "too few disks" not in refusal, refusal
    assert time.monotonic() - began > 45, "a slow election gets 45 s"
    for family in families:
        run(f"ip {family} rule del {block}")
    serve(disks)
    files.check()


if __name__ == "__main__":
    main(tests_in(globals()), at_once=2)
