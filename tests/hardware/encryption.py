"""Encryption at rest, on loop devices with ext4: what the raw disk shows, keys that are lost or rotated, and kills at each step."""

import base64
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

from disks import Files, plug, pull, s3, said, serve
from hosts import fetch, main, metric, random_file, repeating, run, start, stop, tests_in, until, works

KEY = "--encryption-key-file key"
MARK = b"marked-plaintext"
SSE = "-H x-amz-server-side-encryption:AES256"


def new_key(name="key"):
    Path(name).write_text(os.urandom(32).hex() + "\n")
    os.chmod(name, 0o600)


def disk(name):
    run(f"mkfs.ext4 -q -m 0 -O encrypt {name}.img 400m")
    plug(name)


def remount(name):
    """The kernel forgets the key."""
    until(f"{name} is unmounted", lambda: works(f"umount {name}"))
    plug(name)


def marks_on(name):
    until(f"{name} is unmounted", lambda: works(f"umount {name}"))
    image = Path(f"{name}.img").read_bytes()
    plug(name)
    secrets = [MARK + b"-content", MARK + b"-name", Path("key").read_text().strip().encode(), bytes.fromhex(Path("key").read_text())]
    return [secret in image for secret in secrets]


def put_marked():
    """Content in the MetaServer, in a pack and in a block file."""
    for count in (1, 2_000, 50_000):
        Path("file").write_bytes((MARK + b"-content") * count)
        run(f"minfs put file /files/{MARK.decode()}-name-{count}")


def digest(name):
    return run(["find", name, "-printf", "%p %s %C@\n"])


def status():
    return json.loads(run("minfs encryption --json", code=None))


def test_only_the_key_opens_the_disk():
    new_key()
    new_key("other")
    files = Files()
    for name, option, shown in [("plain", "", True), ("d", KEY, False)]:
        disk(name)
        process = serve([name], f"{option} --bucket files")
        put_marked()
        if option:
            files.put()
            assert "fscrypt:" in run("minfs cluster") and "minfs encryption require" in run(s3("/files/a", f"-T file {SSE}").replace("-sSf", "-s"))
            run("minfs encryption require")
            assert "x-amz-server-side-encryption: AES256" in run(s3("/files/a", f"-i -T file {SSE}"))
            # The gateway has just learned of the rule, and the command waits until it has forgotten it.
            run("minfs encryption optional")
            assert not works(s3("/files/a", f"-T file {SSE}"))
            run("minfs encryption require")
            run("minfs user add anna")
            run("minfs user token anna --to anna.token")
            assert "does not answer" not in run("env MINFS_TOKEN_FILE=anna.token minfs encryption", 11)
        else:
            assert "not encrypted" in run("minfs encryption require", code=5)
        stop(process)
        assert marks_on(name) == [shown, shown, False, False]
    before = digest("d")
    for command, code in [("minfs server d", 1), ("dataserver --metaserver localhost:1 --data-dir d", 2), ("metaserver recover --data-dir d", 1)]:
        assert "give --encryption-key-file" in run(command, code)
        assert "wrong key" in run(f"{command} --encryption-key-file other", code)
        assert "No such file" in run(f"{command} --encryption-key-file missing", code)
    assert digest("d") == before
    assert "minfs encrypt" in run(f"minfs server plain {KEY}", 1)
    serve(["d"], KEY)
    files.check()


def test_a_start_names_the_way():
    new_key()
    plug("d")
    assert "tune2fs -O encrypt /dev/loop" in run(f"minfs server d/minfs {KEY}", 1) and not os.listdir("d/minfs")
    assert "--encrypted-volume" in run(f"minfs server tmpfs {KEY}", 1)
    run("umount d")
    run("tune2fs -O encrypt d.img")
    plug("d")
    shutil.copy("key", "d/minfs/.key")
    assert "inside the data directory" in run("minfs server d/minfs --encryption-key-file d/minfs/.key", 1)
    shutil.move("d/minfs/.key", "d/key")
    stop(serve(["d/minfs"], "--encryption-key-file d/key"))
    assert "on the same disk" in said()
    Path("d/minfs/config.yaml").write_text("")
    assert "would be ignored" in run(f"minfs server d/minfs {KEY}", 1)
    os.remove("d/minfs/config.yaml")
    run("cp -a d/minfs copy")
    assert "plain copy" in run(f"minfs server copy {KEY}", 1)
    run("mv d/minfs/encrypted/blocks blocks")
    os.symlink(os.path.abspath("blocks"), "d/minfs/encrypted/blocks")
    assert "blocks leads to a place that is not encrypted" in run(f"minfs server d/minfs {KEY}", 1)
    process = serve(["declared"], "--encrypted-volume")
    run("minfs encryption require")
    stop(process)
    assert "requires encryption at rest" in run("minfs server declared --s3 127.0.0.1:9000", 1)


def test_keys_rotate_while_clients_work():
    new_key()
    disks, files, old = ["d1", "d2", "d3"], Files(), Path("key").read_text()
    for name in disks:
        disk(name)
    process = serve(disks, f"{KEY} --bucket files")
    run("minfs encryption require")
    before = status()["keys"]
    with repeating(lambda: files.put([50_000]), pause=0.2):
        new_key()
        new = Path("key").read_text()
        until("the lost key shows", lambda: "KEY LOST" in run("minfs cluster"))
        Path("key").write_text(new + old)
        until("all have the new key", lambda: works("minfs encryption") and len(status()["keys"]) == 1 and status()["keys"] != before)
        Path("key").write_text(new)
    pull("d2")
    until("the disk is gone", lambda: "d2 is not used" in said())
    os.remove("d2.img")
    disk("d2")
    assert "is used now" in run("minfs replace-disk d2")
    until("the new disk is filled", lambda: works("minfs fsck") and works("minfs encryption"), 180)
    stop(process)
    Path("d1/key.1").write_bytes(bytes(100))
    os.remove("d3/key.2")
    for name in disks:
        remount(name)
    Path("old").write_text(old)
    assert "wrong key" in run("minfs server d1 d2 d3 --encryption-key-file old", 1)
    serve(disks, KEY)
    files.check()
    assert Path("d3/key.2").exists() and Path("d1/key.1").read_bytes().startswith(b"minfs")


def test_a_new_disk_takes_no_key_that_the_others_refuse():
    new_key()
    for name in (disks := ["d1", "d2", "d3"]):
        disk(name)
    process, right = serve(disks, KEY), Path("key").read_text()
    new_key()
    pull("d3")
    os.remove("d3.img")
    disk("d3")
    run("minfs replace-disk d3")
    until("it names the key", lambda: re.search("d3 is not used: .*key", said()))
    Path("key").write_text(right)
    until("the disk is used", lambda: "d3 is used again" in said())
    stop(process)
    serve(disks, KEY)


def killed_at(step, command):
    """Whether the command was killed before its call with this number that changes a name or flushes."""
    calls = "mkdir,mkdirat,rename,renameat,renameat2,unlink,unlinkat,fsync,syncfs"
    strace = f"strace -f -o /dev/null -e trace={calls} -e inject={calls}:signal=KILL:when={step}"
    return subprocess.run(f"{strace} {command}".split(), capture_output=True, check=False).returncode in (-signal.SIGKILL, 128 + signal.SIGKILL)


def check_start(command):
    """Starts a DataServer on an encrypted directory, and stops it once it runs."""
    process = start("d", command)
    until("it runs", lambda: metric("localhost:11001", "minfs_encrypted") == 1)
    stop(process)


def test_a_conversion_may_be_killed_at_each_step():
    new_key()
    disk("d")
    files, process = Files(), serve(["original"], "--bucket files")
    put_marked()
    files.put()
    stop(process)
    assert "only a part" in run(f"minfs encrypt original/meta d/new {KEY}", 5)
    for step in range(1, 100):
        run("rm -rf old d/new")
        run("cp -a original old")
        is_killed = killed_at(step, f"minfs encrypt old d/new {KEY}")
        assert Path("old/lock/moved").exists() or not Path("d/new/encrypted").exists(), step
        if Path("d/new/converting").exists():
            assert "is not finished" in run(f"dataserver --metaserver localhost:1 --data-dir d/new {KEY}", 2), step
        run(f"minfs encrypt old d/new {KEY}")
        run("diff -r -x lock original d/new/encrypted")
        if not is_killed:
            break
    assert 3 < step < 99
    assert "must not start again" in run("minfs server old", 1) and "converted to" in run(f"minfs encrypt old d/again {KEY}", 5)
    assert marks_on("d") == [False] * 4
    process = serve(["d/new"], KEY)
    assert "in use" in run(f"minfs encrypt d/new d/moved {KEY}", 8)
    stop(process)
    run(f"minfs encrypt d/new d/moved {KEY}")
    serve(["d/moved"], KEY)
    files.check()


def test_set_up_and_rotation_may_be_killed_at_each_step():
    new_key()
    new_key("new")
    disk("d")
    server = "dataserver --metaserver localhost:1 --data-dir d/data"
    for keys, then in [(KEY, KEY), (f"--encryption-key-file new {KEY}", "--encryption-key-file new")]:
        for step in range(1, 14):
            run("rm -rf d/data")
            if keys != KEY:
                run(f"timeout 0.5 {server} {KEY}", None)
                Path("d/data/encrypted/proof").write_text("whole")
            killed_at(step, f"timeout 0.5 {server} {keys}")
            remount("d")
            check_start(f"{server} {keys}")
            remount("d")
            check_start(f"{server} {then}")
            assert keys == KEY or Path("d/data/encrypted/proof").read_text() == "whole", step


def test_no_link_and_no_directory_above_leads_to_plaintext():
    new_key()
    disk("d")
    stop(serve(["old"]))
    database = next(Path("old/meta/lmdb").glob("generation-*/data.mdb"))
    shutil.move(database, "elsewhere")
    database.symlink_to(os.path.abspath("elsewhere"))
    assert "/elsewhere: wipe that, too" in run(f"minfs encrypt old d/new {KEY}")
    copy = Path("d/new/encrypted", *database.parts[1:])
    assert not copy.is_symlink()
    copy.unlink()
    copy.symlink_to(os.path.abspath("elsewhere"))
    assert "data.mdb leads to a place that is not encrypted" in run(f"minfs server d/new {KEY}", 1)
    run("mkdir d/new/encrypted/home")
    os.symlink("d/new/encrypted/home", "home")
    assert "already" in run(f"minfs server home/minfs {KEY}", 1) and not os.listdir("home")
    serve(["home/minfs"])


def test_a_power_cut_loses_nothing():
    new_key()
    disk("d")
    files = Files()
    for _ in range(5):
        process = serve(["d"], f"{KEY} --bucket files")
        files.check()
        random_file("busy", 300_000)
        busy = start("busy", ["sh", "-c", "for n in $(seq 1000); do minfs put busy /files/busy; minfs touch /files/empty$n; done"])
        files.put()
        pull("d")
        for one in (busy, process):
            one.kill()
            one.wait()
        plug("d")
    serve(["d"], KEY)
    files.check()
    run("minfs fsck --deep")


def test_a_site_is_restored_without_the_disk_key():
    new_key()
    new_key("of-backups")
    disk("d")
    files, process = Files(), serve(["d/first"], f"{KEY} --bucket files")
    files.put()
    run("minfs encryption require")
    os.mkdir("backups")
    run("minfs backup create --with-content --key-file of-backups backups")
    stop(process)
    run("rm -r d/first/encrypted/meta")
    remount("d")
    run(f"metaserver restore --config d/first/encrypted/config.yaml {KEY} --key-file of-backups --keep-dataservers --yes backups")
    process = serve(["d/first"], KEY)
    files.check()
    stop(process)
    new_key()
    Path("plain.yaml").write_text("raft: {peers: [{id: m, raft_addr: 10090, grpc_addr: 9090}]}")
    for command in ["minfs server plain --restore", "metaserver restore --config plain.yaml --node-id m --data-dir plain --yes"]:
        assert "would write plaintext" in run(f"{command} backups --key-file of-backups", 1) and not Path("plain").exists()
    for name, option in [("d/second", KEY), ("plain", "--without-encryption")]:
        process = serve([name], f"{option} --restore backups --key-file of-backups")
        files.check()
        assert status()["required"] == (option == KEY) != ("This one does not" in said())
        stop(process)


def test_a_cluster_is_converted_and_keeps_plain_servers_out():
    new_key()
    disk("d")
    peers = [{"id": f"m{n}", "raft_addr": f"localhost:{10090 + n}", "grpc_addr": f"localhost:{9090 + n}"} for n in range(4)]
    for name, count in [("config.yaml", 3), ("more.yaml", 4)]:
        Path(name).write_text(json.dumps({"etcd": {"endpoints": []}, "database": {"min_free_space": 0}, "raft": {"peers": peers[:count]}}))
    os.environ["MINFS_SERVER"] = "localhost:9090,localhost:9091,localhost:9092"
    commands = {f"m{n}": f"metaserver --config config.yaml --node-id m{n} --bootstrap" for n in range(3)}
    data = f"dataserver --metaserver {os.environ['MINFS_SERVER']} --heartbeat-interval 500ms"
    commands |= {f"d{n}": f"{data} --id d{n} --port {8001 + n}" for n in range(4)}
    servers = {name: start(name, f"{command} --data-dir {name}") for name, command in commands.items()}
    until("all DataServers report", lambda: run("minfs cluster", None).count("alive") == 4)
    run("minfs mkdir /files")
    files = Files()
    for name, command in commands.items():
        files.put([700_000])
        assert name in run("minfs encryption require", 5)
        stop(servers[name])
        run(f"cp -a {name} old-{name}")
        run(f"minfs encrypt {name} d/{name} {KEY}")
        servers[name] = start(name, f"{command} --data-dir d/{name} {KEY}")
        until(f"{name} is encrypted", lambda name=name: {"name": name, "kind": "fscrypt"}.items() <= server(name).items())
    run("minfs encryption require")

    start("d4", f"{data} --id d4 --port 8005 --data-dir d4")
    until("a plain DataServer is refused", lambda: "requires encryption" in fetch("localhost:11005", "/ready")[1])
    start("m3", "metaserver --config more.yaml --node-id m3 --data-dir m3")
    until("a plain MetaServer is refused", lambda: "cannot join" in run("minfs node add localhost:9093", None))
    for name in ("d0", "m2"):
        stop(servers[name])
        run(f"cp -a d/{name}/encrypted plain-{name}")
        run(f"minfs mkdir /missed-by-{name}")
        servers[name] = start(name, f"{commands[name]} --data-dir plain-{name}")
    assert servers["m2"].wait(60) == 1 and "requires encryption" in Path("m2.log").read_text()
    assert works("grep -r missed-by-d0 plain-m2") and not works("grep -r missed-by-m2 plain-m2")
    # This state is older than the rule.
    assert "requires encryption" in run(f"{commands['m2']} --data-dir old-m2", 1) and not works("grep -r missed-by old-m2")
    start("m2", f"{commands['m2']} --data-dir empty")
    until("it is not filled", lambda: any("m2 cannot join" in Path(f"m{n}.log").read_text() for n in range(2)))
    until("the plain DataServer is drained", lambda: "drained  " in run("minfs cluster", None), 180)
    assert "stays drained" in run("minfs node drain --cancel d0", None)
    put_marked()
    files.check()
    assert not works(f"grep -r {MARK.decode()} plain-d0 d4 empty m3")


def server(name):
    answer = json.loads(subprocess.run(["minfs", "encryption", "--json"], capture_output=True, check=False).stdout)
    return next((one for one in answer.get("servers", []) if one["name"] == name), {})


def test_a_copy_of_an_sse_c_object_in_a_mount_has_one_size():
    os.mkdir("mnt")
    process = serve(["data"], "--bucket vault --mount mnt --allow-sse-c --trusted-proxy 127.0.0.1")
    key, header = os.urandom(32), "-H x-amz-server-side-encryption-customer"
    text, digest = (base64.b64encode(part).decode() for part in (key, hashlib.md5(key).digest()))
    with_key = f"curl -sSf -H X-Forwarded-Proto:https {header}-algorithm:AES256 {header}-key:{text} {header}-key-MD5:{digest}"
    # curl signs these headers in a wrong order, so the requests are anonymous.
    rule = {"Effect": "Allow", "Principal": "*", "Action": ["s3:GetObject", "s3:PutObject"], "Resource": "arn:aws:s3:::vault/*"}
    Path("policy").write_text(json.dumps({"Statement": [rule]}))
    run(s3("/vault?policy=", "-T policy"))
    random_file("file", 300_000)
    run(f"{with_key} -T file 127.0.0.1:9000/vault/a")
    assert "SSE-C" in run("minfs share /vault/a", 5)
    run("cp -a mnt/vault/a mnt/vault/b")
    run("sync mnt")
    assert re.findall(r"<Size>(\d+)", run(s3("/vault"))) == ["300000"] * 2
    run(f"{with_key} -o back 127.0.0.1:9000/vault/b")
    run("cmp file back")
    stop(process)


if __name__ == "__main__":
    main(tests_in(globals()), at_once=2)
