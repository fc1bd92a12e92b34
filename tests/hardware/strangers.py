"""A cluster that is set up by hand serves no stranger: neither another machine, nor another account of its own."""

import os
import re
import shutil
from pathlib import Path

from hosts import fetch, main, random_file, run, start, stop, tests_in, until, works

MANUAL = (Path(__file__).resolve().parents[2] / "docs/guides/deploy.md").read_text()
REFUSED = "serves only its own account, root and its trusted networks"
NOBODY = "setpriv --reuid nobody --regid nogroup --clear-groups"
HOST, TRUSTED = "10.1.0.1", "10.1.0.0/16"
META = "metaserver --config config.yaml --node-id m1 --data-dir m1"


def machine(name, network):
    """Makes a machine at `network`.2, with a route to HOST. Returns the beginning of a command that runs there."""
    pid = start(name, "unshare --net sleep 3600").pid
    until(f"{name} exists", lambda: os.readlink(f"/proc/{pid}/ns/net") != os.readlink("/proc/self/ns/net"))
    there = f"nsenter --net=/proc/{pid}/ns/net"
    run(f"ip link add {name} type veth peer name lan netns {pid}")
    for on, device, number in [("", name, 1), (there, "lan", 2)]:
        run(f"{on} ip address add {network}.{number}/24 dev {device}")
        run(f"{on} ip link set {device} up")
        run(f"{on} ip link set lo up")
    run(f"{there} ip route add default via {network}.1")
    return there


def machines():
    """Returns a machine in the trusted network, and one outside it."""
    return machine("friend", "10.1.0"), machine("stranger", "10.2.0")


def configure(*hosts, more=""):
    peers = ", ".join(f'{{id: m{n}, raft_addr: "{host}:10090", grpc_addr: "{host}:9090"}}' for n, host in enumerate(hosts, 1))
    Path("config.yaml").write_text(f"etcd: {{endpoints: []}}\ncluster: {{default_replication: 1}}\nraft: {{peers: [{peers}]}}\n{more}")
    os.environ["MINFS_SERVER"] = f"{hosts[0]}:9090"


def data_server(host, name="d1"):
    return f"dataserver --data-dir {name} --advertise {host}:8001 --metaserver {os.environ['MINFS_SERVER']} --heartbeat-interval 200ms"


def serve(host, options="", more=""):
    """Starts both servers, and stores /file."""
    servers = [start("m1", f"{META} --bootstrap {options}"), start("d1", f"{data_server(host)} {options} {more}")]
    until("the DataServer is ready", lambda: fetch("127.0.0.1:11001", "/ready")[0] == 200)
    if not Path("file").exists():
        random_file("file", 300_000)
        run("minfs put file /file")
    return servers


def reads(on):
    run(["sh", "-c", f"{on} minfs cat /file | cmp - file"])


def is_refused(on):
    for command in ["cat /file", "rm --forever /file"]:
        assert REFUSED in run(f"{on} minfs --timeout 5s {command}", None)


def assert_names_both_ways(said):
    assert "minfs security init" in said and "--trusted-networks" in said and "security.trusted_networks" in said, said


def let_nobody_run_minfs():
    shutil.copy(shutil.which("minfs"), "minfs")
    os.environ["PATH"] = f"{os.getcwd()}:{os.environ['PATH']}"


def test_the_servers_of_the_manual_start_only_with_their_networks():
    section = MANUAL.split("## Set up a cluster by hand")[1]
    config, meta, data = [block.removeprefix("yaml").strip() for block in section.split("```")[1:7:2]]
    meta, data = (re.sub(r"--data-dir \S+", f"--data-dir {name}", line.replace("\\\n", "")) for name, line in [("m1", meta), ("d1", data)])
    Path("config.yaml").write_text(re.sub(r"security:.*", "", config))
    # A refused start must not leave a directory that the next start takes for an older one.
    for _ in range(2):
        assert_names_both_ways(run(meta, 1))
        assert_names_both_ways(run(re.sub(r"--trusted-networks \S+", "", data), 1))
    assert_names_both_ways(run(f"{meta} --check-config", 2))
    Path("config.yaml").write_text(config)
    servers = [start("m1", meta), start("d1", data)]
    until("both run", lambda: all(fetch(f"127.0.0.1:{port}", "/live")[0] == 200 for port in (12090, 11001)))
    for server in servers:
        stop(server)
    # The directories are not new any more, and still do not open.
    Path("config.yaml").write_text(re.sub(r"security:.*", "", config))
    assert_names_both_ways(run(meta, 1))
    assert_names_both_ways(run(re.sub(r"--trusted-networks \S+", "", data), 1))


def test_only_the_named_networks_use_and_join_the_cluster():
    friend, stranger = machines()
    configure(HOST)
    serve(HOST, f"--trusted-networks {TRUSTED}")
    reads(friend)
    is_refused(stranger)
    assert "OPEN" not in run("minfs cluster")

    start("d2", f"{stranger} {data_server('10.2.0.2', 'd2')} --trusted-networks 0.0.0.0/0")
    until("the DataServer is refused", lambda: REFUSED in Path("d2.log").read_text())
    assert "10.2.0.2" not in run("minfs cluster")

    configure(HOST, "10.1.0.2")
    added = f"{friend} metaserver --config config.yaml --node-id m2 --data-dir m2"
    assert_names_both_ways(run(added, 1))
    start("m2", f"env MINFS_TRUSTED_NETWORKS={TRUSTED} {added}")
    until("the MetaServer is added", lambda: works("minfs node add 10.1.0.2:9090"))
    reads(friend)


def test_on_loopback_other_accounts_need_the_setting():
    let_nobody_run_minfs()
    configure("localhost")
    servers = serve("localhost")
    is_refused(NOBODY)
    for server in servers:
        stop(server)
    serve("localhost", "--trusted-networks 127.0.0.0/8")
    reads(NOBODY)


def test_listening_everywhere_as_localhost_admits_no_other_machine():
    friend, _ = machines()
    configure("localhost")
    serve("localhost", more="--listen 0.0.0.0 --record refusals")
    assert not works(f"{friend} minfs --timeout 2s --server {HOST}:8001 ls /")
    until("the DataServer records the refusal", lambda: "To admit 10.1.0.2" in Path("refusals").read_text())
    reads("")


def test_optional_tls_admits_certificates_and_no_stranger():
    _, stranger = machines()
    # The key has the format of the CA that the Helm chart generates.
    os.mkdir("security")
    run("openssl ecparam -name prime256v1 -genkey -noout -out security/ca.key")
    run("openssl req -x509 -key security/ca.key -subj /CN=CA -out security/ca.pem")
    for owner in ["user admin", "metaserver m1", "dataserver d1"]:
        run(f"minfs security issue {owner}")
    configure(HOST, more="security: {tls: optional}")
    serve(HOST, more="--security-dir security/d1 --tls optional")
    is_refused(stranger)
    os.mkdir("only-ca")
    shutil.copy("security/ca.pem", "only-ca")
    is_refused(f"{stranger} env MINFS_SECURITY_DIR=only-ca")
    reads(f"{stranger} env MINFS_SECURITY_DIR=security/admin")


def test_older_directories_stay_open_and_a_new_disk_needs_the_setting():
    _, stranger = machines()
    configure(HOST)
    for server in serve(HOST, f"--trusted-networks {TRUSTED}"):
        stop(server)
    # This is all that distinguishes the directories of earlier releases.
    for mark in ["m1/raft/guarded", "d1/guarded"]:
        os.remove(mark)
    for _ in range(2):
        servers = serve(HOST)
        reads(stranger)
        assert "OPEN" in run("minfs cluster", None)
        for server in servers:
            stop(server)
    assert_names_both_ways(run(data_server(HOST, "new"), 1))
    serve(HOST, f"--trusted-networks {TRUSTED}")
    is_refused(stranger)


def test_a_restored_or_recovered_cluster_serves_no_stranger():
    friend, stranger = machines()
    configure(HOST)
    servers = serve(HOST, f"--trusted-networks {TRUSTED}")
    os.mkdir("backups")
    run("minfs backup create backups")
    for step in ["restore --config config.yaml --node-id m1 --keep-dataservers backups", "recover"]:
        for server in servers:
            stop(server)
        if step != "recover":
            shutil.rmtree("m1")
        run(f"metaserver {step} --data-dir m1 --yes")
        assert_names_both_ways(run(META, 1))
        servers = serve(HOST, f"--trusted-networks {TRUSTED}")
        reads(friend)
        is_refused(stranger)


if __name__ == "__main__":
    main(tests_in(globals()), at_once=2)
