"""Hosts that are far, disks without inodes, certificates that expire, and backups with wrong clocks and tired operators."""

import functools
import json
import os
import re
import shutil
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

from hosts import (
    FAR,
    NEAR,
    carried,
    clock,
    data_server,
    disk,
    fetch,
    link,
    main,
    meta_server,
    metric,
    random_file,
    run,
    server,
    slow_dns,
    start,
    stop,
    tests_in, until,
    works,
)

YEAR = 365 * 86400


def put(path, size=100_000):
    random_file("file", size)
    run(f"minfs put file {path}")


def backups(place="place"):
    return [backup["name"] for backup in json.loads(run(f"minfs backup list --json {place}"))["backups"]]


def schedule(name, settings):
    config = Path(name, "config.yaml")
    others = [line for line in config.read_text().splitlines() if not line.startswith("backup:")]
    config.write_text("\n".join([*others, f'backup: {{to: "{os.getcwd()}/place", with_content: true, {settings}}}\n']))


def has_failed():
    return metric("localhost:12090", "minfs_backup_failed") == 1


def test_readers_take_their_host_then_their_zone_then_the_fastest():
    there = link(100)
    meta_server(NEAR, replication=3)
    data_server(1, FAR, "--zone b", there)
    data_server(2, FAR, "--zone c", there)
    # Another host for the reader, whose packets come from 127.0.0.1. The far hosts reach it only at the second address.
    run("ip address add 10.66.0.3 dev lo")
    run("ip route replace table local local 10.66.0.3 dev lo src 127.0.0.1")
    run(f"{there} ip route add 10.66.0.3 dev far")
    nearest = data_server(3, "10.66.0.3", "--zone a")
    put("/file", 12 << 20)
    until("all replicas are there", lambda: len(list(Path().glob("d?/blocks/**/*.dat"))) == 9 and works("minfs fsck"))

    def from_far(before=""):
        came = carried()[0]
        run(f"{before} minfs get /file got")
        assert Path("got").read_bytes() == Path("file").read_bytes()
        return (carried()[0] - came) >> 20

    assert from_far() == 0
    assert from_far("env MINFS_ZONE=c") >= 12
    went = carried()[1]
    run(f"{there} env MINFS_ZONE=a minfs get /file got")
    assert carried()[1] - went < 1 << 20
    nearest.send_signal(signal.SIGSTOP)
    # Its threads go on until the one that has got the signal runs.
    os.waitpid(nearest.pid, os.WUNTRACED)
    began = time.monotonic()
    assert from_far("env MINFS_ZONE=a") >= 12
    assert time.monotonic() - began < 15, "it has waited for the replica that hangs"


def test_a_disk_without_inodes_is_full():
    disk("small", "size=300m,nr_inodes=500")
    os.mkdir("mnt")
    process = server("small/data", "--mount mnt")
    reserved, served = (os.stat(f"small/data/{name}").st_mtime_ns for name in ("meta/raft/inodes", "blocks/lock"))
    assert reserved <= served, "a server that is stopped right after its first write has no reserve"
    put("/file", 300_000)

    def fill(name):
        run(["sh", "-c", f"seq -f small/{name}%g 500 | xargs touch"], code=None)

    fill("while-it-runs")
    random_file("large", 5 << 20)
    assert re.search("full|space", run("minfs --timeout 10s put large /large", code=None))
    assert not works("minfs stat /large")
    until("the MetaServer knows it", lambda: metric("localhost:12090", "minfs_writes_refused") == 1)
    assert "No space left" in run("timeout 20 dd if=large of=mnt/large conv=fsync", code=1)
    assert Path("mnt/file").read_bytes() == Path("file").read_bytes()
    stop(process)
    fill("while-it-is-off")
    server("small/data")
    assert works("minfs get /file got")
    assert Path("got").read_bytes() == Path("file").read_bytes()
    run("minfs rm --forever /file")
    assert "free inodes" in Path("small/data/minfs.log").read_text() + Path("small/data.log").read_text()
    run(["sh", "-c", "rm small/while-*"])
    until("it takes writes again", lambda: works("minfs put large /large"))


def test_a_renewal_keeps_the_hosts_and_an_expired_certificate_is_not_ready():
    run("minfs security init --dir ca")
    issue = "minfs security issue --dir ca metaserver m"
    run(f"{issue} --host localhost,127.0.0.1,::1,*.example.com")
    os.rename("ca/m", "on-its-server")
    assert "localhost, 127.0.0.1, ::1, *.example.com" in run(issue)
    assert "does not name ::1" in run(f"{issue} --host localhost,127.0.0.1")
    peer = '{id: m, raft_addr: "localhost:10090", grpc_addr: "localhost:9090"}'
    Path("config.yaml").write_text(f"etcd: {{endpoints: []}}\nsecurity: {{tls: required, dir: ca/m}}\nraft: {{peers: [{peer}]}}\n")
    start("m", "metaserver --config config.yaml --node-id m --data-dir m --bootstrap")
    until("it is ready", lambda: fetch("localhost:12090", "/ready")[0] == 200)
    run(f"{issue} --valid 4s")
    until("it says why it is not ready", lambda: "has expired" in fetch("localhost:12090", "/ready")[1])
    assert "does not name localhost" in run(f"{issue} --any-host")
    until("it is ready again", lambda: fetch("localhost:12090", "/ready")[0] == 200)


def test_a_wrong_clock_deletes_no_backup_and_does_not_decide_the_newest():
    os.mkdir("place")
    process = server("data")
    for number in range(3):
        put(f"/{number}")
        run("minfs backup create --with-content place")
    made = backups()
    stop(process)
    schedule("data", "every: 6h")
    for seconds in [YEAR, -YEAR, 0]:
        process = server("data", before=clock(seconds))
        until("the schedule has ended its run", lambda: metric("localhost:12090", "minfs_backup_age_seconds") is not None)
        run(f"{clock(seconds)} minfs backup prune --keep-within 7d place")
        stop(process)
        now = backups()
        assert now[:-1] == made, (made, now)
        made = now
    assert f"A newer backup exists: {made[-1]}" in run(f"minfs backup extract place/{made[3]} /0 got")


def test_a_place_that_is_not_mounted_raises_the_alert_also_after_a_restart():
    disk("place", "size=50m")
    stop(server("data"))
    schedule("data", "every: 2s")
    process = server("data")
    until("there is a backup", backups)
    until("the disk is unmounted", lambda: works("umount place"))
    until("the alert fires", has_failed)
    stop(process)
    server("data")
    until("the alert fires again", has_failed)
    assert "is not mounted" in Path("data/minfs.log").read_text()
    assert os.listdir("place") == []
    disk("place", "size=50m")
    until("the other disk has a backup", lambda: backups() and not has_failed())


def test_a_manual_backup_refuses_a_disk_that_is_not_mounted():
    disk("place", "size=50m")
    server("data")
    run("minfs backup create place")
    run("umount place")
    refusal = run("minfs backup create place", code=None)
    assert "is not mounted" in refusal and os.listdir("place") == [], refusal
    os.remove(re.search(r"delete (\S+)", refusal)[1])
    run("minfs backup create place")


def test_a_clock_that_was_ahead_hides_no_later_change():
    for seconds in (0, YEAR):
        process = server("data", before=clock(seconds))
        put(f"/at{seconds}")
        stop(process)
    server("data")

    def is_found_by_the_real_time():
        return works(f"minfs stat --at {datetime.now(UTC).isoformat()} /at{YEAR}")

    until("an idle server has noticed its clock", is_found_by_the_real_time)
    moments = {}
    for text in ("first", "second", "third"):
        run("minfs put - /file", input=text.encode())
        # The history keeps what stood at a snapshot.
        run(f"minfs snapshot create {text}")
        now = datetime.now(UTC)
        moments[text] = now.isoformat()
        until("the clock has moved on", lambda then=now: datetime.now(UTC) > then + timedelta(milliseconds=50))
    for text, moment in moments.items():
        assert run(f"minfs cat --at {moment} /file") == text, moment
    assert f"{datetime.now(UTC) + timedelta(seconds=YEAR):%Y-%m}" not in run("minfs log /file")


def test_a_rehearsal_in_the_same_place_raises_the_alert_and_displaces_nothing():
    os.mkdir("place")
    stop(server("real"))
    schedule("real", "every: 5m")
    server("real")
    until("there is a backup", backups)
    stop(server("rehearsal", "--restore place", s3="127.0.0.1:9100"))
    assert "It is the newest backup" in Path("rehearsal.log").read_text()
    put("/new")
    schedule("rehearsal", "every: 1s, keep: 1s")
    rehearsal = server("rehearsal", s3="127.0.0.1:9100")
    until("the alert fires", has_failed)
    stop(rehearsal)
    until("the newest backup is the original's", lambda: works("minfs backup extract place /new got"))


def test_a_copy_of_the_server_in_the_same_place_raises_the_alert_and_ends_no_backups():
    os.mkdir("place")
    stop(server("real"))
    schedule("real", "every: 3s")
    run("cp -a real copy")
    run("sed -i s/:9090/:9190/;s/:10090/:10190/ copy/config.yaml")
    schedule("copy", "every: 1s, keep: 1s")
    server("real")
    until("there is a backup", backups)
    put("/new")
    server("copy", s3="127.0.0.1:9100")
    until("the alert fires", has_failed)
    until("the original has a backup", lambda: any(works(f"minfs backup extract place/{name} /new got") for name in backups()))


def test_root_strangers_and_kills_do_not_stop_the_next_backup():
    for name in ["data", "place"]:
        os.mkdir(name)
        os.chown(name, 4711, 4711)
    shutil.copy(shutil.which("minfs"), "minfs")
    os.environ["PATH"] = f"{os.getcwd()}:{os.environ['PATH']}"
    account = "setpriv --reuid 4711 --regid 4711 --clear-groups"
    server("data", before=account)
    put("/file")
    run("minfs backup create --with-content place")
    first = backups()[0]
    cluster = next(Path("place/content").iterdir())
    strangers = [Path(os.fsdecode(name)) for name in [b"place/caf\xe9", b"place/Icon\r"]]
    strangers += [cluster / first / ".DS_Store", cluster / os.fsdecode(b"\xff")]
    killed = "backup-20200101T000000.000Z"
    leftovers = [Path(f"place/{killed}.state"), Path(f"place/{first}.json.a1.tmp"), cluster / first / "000007.b2.tmp"]
    for path in [*strangers, *leftovers, Path("place/backup-20990101T000000.000Z.json")]:
        path.write_text("something")
    run(f"{account} minfs backup create --with-content place")
    assert not any(path.exists() for path in leftovers)
    os.makedirs("got/.minfs-extract-killed/root")
    assert "A newer backup may exist" in run("minfs backup extract place / got")
    assert os.listdir("got") == ["file"]
    os.remove("place/backup-20990101T000000.000Z.json")
    # Release 0.5.0 left files of root there.
    run("find place -name backup-* -exec chown 0:0 {} +")
    assert "now belong to the account" in run("minfs backup create --metadata-only place")
    assert {path.stat().st_uid for path in Path("place").glob("backup-*")} == {4711}
    run(f"{account} minfs backup prune --keep-last 1 place")
    assert all(path.exists() for path in strangers)
    run("minfs backup list ''", code=2)
    # The owner of a directory with other things gets no backup.
    os.makedirs("home/letters")
    os.chown("home", 4711, 4711)
    run("minfs backup create home")
    assert {path.stat().st_uid for path in Path("home").glob("backup-*")} == {0}


def test_the_restore_of_the_manual_works_on_a_new_site():
    os.mkdir("place")
    os.mkdir("mnt")
    old = server("old", "--mount mnt --bucket photos")
    name = os.fsdecode(b"\xe4" * 200)
    os.mkdir(f"mnt/{name}")
    random_file(f"mnt/{name}/{name}.doc", 10)
    put("/file", 500_000)
    run("minfs user add anna")
    key = ":".join(run("minfs -q user key anna").split()[:2])
    run("minfs backup create --with-content place")
    stop(old)
    run("minfs backup extract place / got")
    assert Path("got", name, f"{name}.doc").is_file()
    run(["minfs", "backup", "extract", "place", f"/{name}/{name}.doc", "."])
    assert Path(f"{name}.doc").is_file()

    addresses = [f"127.0.2.{number}" for number in (1, 2, 3)]
    run(["minfs", "init-cluster", "--dir", "new", *addresses])
    hosts = [Path("new", address).absolute() for address in addresses]
    os.environ |= {"MINFS_SERVER": ",".join(f"{address}:9090" for address in addresses), "MINFS_SECURITY_DIR": "new/admin"}

    def variables(host, unit):
        lines = (host / f"etc/minfs/{unit}.env").read_text().replace("=/etc/minfs", f"={host}/etc/minfs").splitlines()
        return dict(line.split("=", 1) for line in lines if re.match(r"\w+=", line))

    def with_variables(host, unit, command):
        return ["env", *(f"{name}={value}" for name, value in variables(host, unit).items()), *command.split()]

    def meta_servers():
        options = "--config {0}/etc/minfs/config.yaml --node-id {1} --data-dir {0}/metaserver --bootstrap-with-peers"
        return [start(host.name, "metaserver " + options.format(host, variables(host, "metaserver")["NODE_ID"])) for host in hosts]

    def serves():
        return all(fetch(f"{address}:11001", "/ready")[0] == 200 for address in addresses)

    running = meta_servers()
    for host in hosts:
        options = f"--advertise {host.name}:8001 --listen {host.name} --metaserver {os.environ['MINFS_SERVER']} --data-dir {host}/blocks"
        start(f"{host.name}-data", with_variables(host, "dataserver", f"dataserver {options}"))
    until("the new site serves", serves)

    # The commands of the manual, with the paths of this test. It plays the part of systemd and of sudo.
    manual = (Path(__file__).parent / "../../docs/guides/backup.md").read_text()
    section = manual.split("## Restore a cluster")[1].split("\n## ")[0]
    commands = [line.strip() for block in section.split("```")[1::2] for line in block.strip().splitlines()]
    assert len(commands) == 6, commands
    for command in commands:
        command, _, where = command.partition("#")
        command = re.sub(r"^sudo (-u minfs )?", "", command.strip()).replace("/mnt/backups", "place")
        if command == "systemctl stop metaserver":
            for process in running:
                process.kill()
                process.wait()
        elif command == "systemctl start metaserver":
            running = meta_servers()
        elif command.startswith("minfs fsck"):
            until("all files are healthy", functools.partial(works, command))
        else:
            for host in hosts if "all MetaServers" in where else hosts[:1]:
                own = command.replace("/var/lib/minfs", str(host)).replace("/etc/minfs", f"{host}/etc/minfs")
                run(own.replace("NODE_ID", variables(host, "metaserver")["NODE_ID"]).replace(" restore ", " restore --yes "))
    run("minfs get /file back")
    assert Path("back").read_bytes() == Path("file").read_bytes()

    start("s3", with_variables(hosts[0], "s3", f"minfs s3 --listen {addresses[0]}:9000"))
    curl = f"curl -s -m 20 --cacert new/admin/ca.pem -w %{{http_code}} https://{addresses[0]}:9000/photos"
    until("the gateway serves", lambda: works(curl))
    began = time.monotonic()
    said = run(f"{curl} --aws-sigv4 aws:amz:us-east-1:s3 -u {key} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'")
    assert said.endswith("403"), said
    assert time.monotonic() - began < 10


def test_a_cluster_forms_serves_and_fails_over_while_dns_is_slow():
    # Each lookup takes this long while the first name server of resolv.conf is down.
    slow_dns(5)
    peers = ", ".join(f'{{id: m{n}, raft_addr: "m{n}.test:1009{n}", grpc_addr: "m{n}.test:909{n}"}}' for n in range(3))
    cluster = "{default_replication: 1, min_write_replicas: 1}"
    Path("config.yaml").write_text(f"etcd: {{endpoints: []}}\ncluster: {cluster}\nraft: {{peers: [{peers}]}}\n")
    os.environ["MINFS_TRUSTED_NETWORKS"] = "127.0.0.0/8"
    os.environ["MINFS_SERVER"] = servers = ",".join(f"m{n}.test:909{n}" for n in range(3))
    nodes = [start(f"m{n}", f"metaserver --config config.yaml --node-id m{n} --data-dir m{n} --bootstrap") for n in range(3)]
    start("d", f"dataserver --id d --data-dir d --advertise d.test:8001 --listen 127.0.0.1 --metaserver {servers}")
    until("the DataServer is ready", lambda: fetch("127.0.0.1:11001", "/ready")[0] == 200, 120)
    random_file("file", 1 << 20)
    run("minfs --timeout 60s put file /file")
    # These commands make one short attempt per server. They learn all names but one from the cluster.
    commands = ["cluster", "node list", "fsck --deep", "node safe-to-stop --host 127.0.0.1"]
    with ThreadPoolExecutor(len(commands)) as pool:
        cluster, _, fsck, host = pool.map(run, [f"minfs --server m0.test --json {it}" for it in commands], [0, 0, 0, 1])
    assert [node["reachable"] for node in json.loads(cluster)["nodes"]] == [True] * 3
    assert json.loads(fsck)["deep"]["unread_replicas"] == 0
    assert all(f"m{n}" in host for n in range(3)), host
    leaders = until("a node leads", lambda: [n for n in range(3) if metric(f"127.0.0.1:1209{n}", "minfs_raft_is_leader")])
    nodes[leaders[0]].kill()
    run("minfs --timeout 60s get /file got")
    assert Path("got").read_bytes() == Path("file").read_bytes()


def test_a_node_is_added_while_dns_is_slow():
    slow_dns(3)
    meta_server("m.test", 1)
    peer = '{id: new, raft_addr: "new.test:10091", grpc_addr: "new.test:9091"}'
    Path("new.yaml").write_text(Path("config.yaml").read_text().replace("peers: [", f"peers: [{peer}, "))
    start("new", "metaserver --config new.yaml --node-id new --data-dir new --trusted-networks 127.0.0.0/8")
    until("the new node listens", lambda: ":9091 " in run("ss -ltn"))
    run("minfs --timeout 60s node add new.test:9091")
    assert "new.test:9091" in run("minfs node list")


def test_the_cluster_is_shown_while_the_first_address_hangs():
    meta_server("127.0.0.1", 1)
    data_server(1, "127.0.0.1")
    with socket.create_server(("127.0.0.1", 9099)):
        said = json.loads(run("minfs --server 127.0.0.1:9099,127.0.0.1:9090 --json cluster", code=1))
    assert len(said["data_servers"]) == 1


def test_a_deep_check_is_not_healthy_if_it_cannot_read_a_replica():
    meta_server("127.0.0.1", 2, scheduler="fsck_interval: 5m")
    servers = [data_server(number, "127.0.0.1") for number in (1, 2)]
    random_file("file", 2 << 20)
    run("minfs put file /lost")
    (replica,) = until("d1 has a replica", lambda: list(Path("d1").rglob("*.dat")))
    run("minfs put file /unreachable")
    until("all replicas are reported", lambda: "every file has all its replicas" in run("minfs fsck", code=None))
    replica.unlink()
    # The exit code depends on the file's age: for the first seconds, the leader assumes that the replica is on its way.
    assert "every file has all its replicas" not in run("minfs fsck --deep /lost", code=None) or replica.exists()
    # The leader still counts the replicas of a DataServer that has just been killed.
    servers[1].kill()
    servers[1].wait()
    said = json.loads(run("minfs --json fsck --deep /unreachable", code=1))
    assert (said["healthy"], said["deep"]["unreachable"]) == (False, ["127.0.0.1:8002"])


def test_the_printed_commands_name_the_ca_if_s3_listens_on_loopback():
    server("site", "--network localhost")
    until("the commands name the CA", lambda: re.search("AWS_CA_BUNDLE=.*env -u AWS_CA_BUNDLE rclone --ca-cert", Path("site.log").read_text(), re.S))


if __name__ == "__main__":
    main(tests_in(globals()), at_once=4)
