"""`minfs server --network`, used from a laptop in a second network namespace. hosts.py says how to run it."""

import filecmp
import json
import os
import re
import shutil
import signal
import struct
import time
from contextlib import contextmanager
from pathlib import Path

from hosts import FAR, KEYS, NEAR, clock, disk, main, metric, random_file, repeating, run, start, start_server, stop, tests_in, until, works

PROFILE = "laptop/minfs/profiles/default.d"
PERIOD = 120 * 24 * 3600


def name_the_server(address):
    Path("hosts").write_text(f"127.0.0.1 localhost\n{address} nas files.example.com\n")


def laptop():
    """Returns the beginning of a command that runs on the laptop, with its own profiles and without the server's key."""
    host = start("laptop", "unshare --net sleep 3600").pid
    until("the laptop exists", lambda: os.readlink(f"/proc/{host}/ns/net") != os.readlink("/proc/self/ns/net"))
    unset = " ".join(f"-u {name}" for name in [*KEYS, "MINFS_SERVER"])
    there = f"nsenter --net=/proc/{host}/ns/net env {unset} XDG_CONFIG_HOME={os.getcwd()}/laptop"
    run(f"ip link add near type veth peer name far netns {host}")
    for on, device, address in [("", "near", NEAR), (there, "far", FAR)]:
        run(f"{on} ip address add {address}/24 dev {device}")
        run(f"{on} ip link set {device} up")
        run(f"{on} ip link set lo up")
    name_the_server(NEAR)
    run("mount --bind hosts /etc/hosts")
    return there


def serve(options, before=""):
    return start_server(f"{before} minfs server {options}")


def connect_anna(there):
    """Also gives her a key for S3. Returns the id of the key of her invitation."""
    for command in ["mkdir /work /private", "user add anna", "user grant anna write /work"]:
        run(f"minfs {command}")
    run("minfs -q user key anna --to secret")
    [s3_key] = json.loads(run("minfs --json user list"))["users"][1]["keys"]
    Path("anna.key").write_text(f"{s3_key['id']} {Path('secret').read_text()}")
    key = json.loads(run("minfs --json user invite anna --to anna.txt").splitlines()[0])["key"]
    assert "Connected to nas:9443" in run(f"{there} minfs connect anna.txt")
    return key


def mount(there, options=""):
    os.makedirs("mnt", exist_ok=True)
    process = start("mount", f"{there} minfs mount {options} /work mnt")
    until("the mount is there", lambda: os.path.ismount("mnt"))
    return process


def curl(there, ca=f"{PROFILE}/ca.pem"):
    key = ":".join(Path("anna.key").read_text().split())
    return f"{there} curl -sS --fail-with-body --cacert {ca} --aws-sigv4 aws:amz:us-east-1:s3 -u {key} -H x-amz-content-sha256:UNSIGNED-PAYLOAD"


def open_ports():
    addresses = [line.split()[3].rsplit(":", 1) for line in run("ss -ltnH").splitlines()]
    return sorted(int(port) for host, port in addresses if host not in ("127.0.0.1", "[::1]"))


def write_durably(path, content):
    with open(path, "wb", buffering=0) as file:
        file.write(content)
        os.fsync(file)


def moves_a_large_file(there):
    random_file("large", 9 << 20)
    run(f"{there} minfs put large /work/large")
    run(f"{there} minfs get /work/large got")
    assert filecmp.cmp("large", "got", shallow=False)


WITH_SSE_C = """
import boto3, os, sys
key, secret = open("anna.key").read().split()
s3 = boto3.client("s3", "us-east-1", endpoint_url="https://nas:9000", verify=sys.argv[1], aws_access_key_id=key, aws_secret_access_key=secret)
named = {"Bucket": "work", "Key": "secret", "SSECustomerAlgorithm": "AES256", "SSECustomerKey": os.urandom(32)}
s3.put_object(**named, Body=b"private")
assert s3.get_object(**named)["Body"].read() == b"private"
"""


def test_a_person_connects_works_and_is_revoked():
    there, local = laptop(), serve("data")
    assert open_ports() == [] and "--network" in run("minfs user invite admin --to early.txt", 5) and not os.path.exists("early.txt")
    stop(local)
    Path("data/config.yaml").write_text(Path("data/config.yaml").read_text().replace("logging: {", 'logging: { record: "${config_dir}/audit.log",'))
    serve("data --network nas --allow-sse-c")
    key = connect_anna(there)
    assert run(f"{there} minfs ls /").split() == ["work"]
    run(f"{there} minfs ls /private", 11)
    assert Path(PROFILE, "token").stat().st_mode & 0o077 == 0
    moves_a_large_file(there)
    assert json.loads(run(f"{there} minfs --json df"))["files"] == {"bytes": None, "count": None}
    assert "does not answer" not in run(f"{there} minfs cluster", None)

    # As mount(8) does it for the line in /etc/fstab, which has no home directory.
    options = re.search(r"minfs  (profile=\S+)", run(f"{there} SUDO_UID=1234 minfs connect --server nas anna.txt"))[1]
    os.symlink(shutil.which("minfs"), "mount.minfs")
    os.mkdir("mnt")
    run(f"{there} env -u XDG_CONFIG_HOME -u HOME ./mount.minfs minfs:/work mnt -o {options}")
    try:
        assert os.stat("mnt").st_uid == 1234
        run("git init -q source")
        shutil.copy("large", "source")
        run("git -C source add large")
        run("git -C source -c user.name=anna -c user.email=anna@example.com commit -qm first")
        run("git -c safe.directory=* clone -q --no-hardlinks source mnt/clone")
        run("git -c safe.directory=* -C mnt/clone fsck")
    finally:
        run("umount mnt")

    run([*there.split(), f"PYTHONPATH={Path.home()}/.cache/minfs/s3", "python3", "-c", WITH_SSE_C, f"{PROFILE}/ca.pem"])
    link = run(f"{there} minfs -q share --key-file anna.key /work/large").split()[0]
    run(f"{there} curl -fsS --cacert {PROFILE}/ca.pem -o got {link}")

    watch = start("watch", f"{there} minfs watch /work")
    until("it watches", lambda: "watching" in Path("watch.log").read_text())
    run(f"minfs user key anna --delete {key}")
    assert watch.wait(60) == 11 and "its key was deleted" in Path("watch.log").read_text()
    assert "its key was deleted" in run(f"{there} minfs ls /work", 11)
    assert "its key was deleted" in run(f"{there} minfs connect anna.txt", 11)
    until("the audit log names the laptop", lambda: FAR in Path("data/audit.log").read_text())
    # A new invitation of the same site replaces the profile.
    run(f"{there} minfs connect", input=run("minfs -q user invite anna").encode())
    run(f"{there} minfs ls /work")
    run("minfs user delete anna")
    run(f"{there} minfs ls /work", 11)
    until("S3 refuses her key", lambda: not works(f"{curl(there)} https://nas:9000/work"))


# Asks the relay for a server, and prints the answer to the first bytes of HTTP/2.
ASK_THE_RELAY = """
import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1])
context.check_hostname = False
context.set_alpn_protocols([sys.argv[2]])
with context.wrap_socket(socket.create_connection(("nas", 9443), 20)) as tls:
    tls.sendall(b"PRI * HTTP/2.0\\r\\n\\r\\nSM\\r\\n\\r\\n")
    assert tls.recv(9)
"""


def test_nothing_opens_without_a_key():
    there = laptop()
    for empty in ["env MINFS_NETWORK=", ""]:
        closed = serve("data", empty)
        assert open_ports() == []
        stop(closed)
    for wrong, cause in [("--network nas:9000", "no host name"), ("--network true", "no host name"), ("--relay :9443", "needs --network")]:
        assert cause in run(f"minfs server data {wrong}", None)
    config = Path("data/config.yaml").read_text()
    for edited, cause in [(config.replace("security: {", "security: { open_to_all: true,"), "open_to_all"), (config.replace("localhost", NEAR), "raft.peers")]:
        Path("data/config.yaml").write_text(edited)
        assert cause in run("minfs server data --network nas", 1)
    Path("data/config.yaml").write_text(config)
    serve("data", "env MINFS_NETWORK=NAS.,files.example.com")
    connect_anna(there)
    assert open_ports() == [9000, 9443, 12000, 13000]
    said = run(f"{there} XDG_CONFIG_HOME={os.getcwd()}/a,b MINFS_SERVER=nas:9443 minfs connect anna.txt")
    assert "MINFS_SERVER overrides" in said and "ln -s" in said and "profile=/etc/minfs-default.yaml," in said, said

    os.mkdir("only-ca")
    shutil.copy(f"{PROFILE}/ca.pem", "only-ca")
    # The relay runs as the owner, and on the server's own machine it gives root no rights either.
    for on, address in [(there, "nas:9443"), ("", "localhost:9443")]:
        for command in ["ls /", "mkdir /x", "user list"]:
            assert "token" in run(f"{on} minfs --server {address} --security-dir only-ca {command}", 11)
    assert "token" in run(f"{there} minfs --server nas:9443 --security-dir only-ca leader", 11)
    assert "minfs connect" in run(f"{there} minfs --server nas:9443 ls /", 11)
    assert "invitation" in run(f"{there} minfs --server nas:9443 --security-dir only-ca ls /", 11)
    assert len(json.loads(run(f"{there} minfs --json cluster", None))["nodes"]) == 1
    for protocol, is_served in [("minfs-relay", True), ("minfs-relay localhost:8001", True), ("h2", False)] + [
        (f"minfs-relay {address}", False) for address in ["localhost:10090", "localhost:12090", "localhost:12000", f"{NEAR}:9000", ""]
    ]:
        assert works([*there.split(), "python3", "-c", ASK_THE_RELAY, "only-ca/ca.pem", protocol]) == is_served, protocol

    def get(url):
        return run(f"{there} curl -sS --cacert only-ca/ca.pem -w %{{http_code}} {url}")

    for port in [9000, 9443, 13000]:
        assert re.search(r"https://.*\n400$", get(f"http://nas:{port}/work")), port
    assert get("https://nas:9000/work").endswith("403") and "work" not in get("https://nas:13000/files")
    assert get("http://nas:12000/metrics").endswith("403") and get("http://nas:12000/ready").endswith("200")
    assert metric("localhost:12000", "minfs_problems") == 0
    # Her token makes no further ones, so deleting its key ends her access.
    for user in ["admin", "anna"]:
        run(f"{there} minfs user invite {user}", 11)
    run(f"{there} minfs connect --name second", input=run("minfs -q user invite admin").encode())
    run(f"{there} minfs connect", input=run(f"{there} minfs --profile second -q user invite anna").encode())
    run(f"{there} minfs profile delete second")
    assert sorted(os.listdir("laptop/minfs/profiles")) == ["default.d", "default.yaml"]


def test_disks_change_and_the_ports_stay():
    there = laptop()
    for name in ["d1", "d2", "d3"]:
        disk(name, "size=1g")
    single = serve("d1/x --network nas")
    connect_anna(there)
    ports = open_ports()
    mount(there)
    write_durably("mnt/first", first := os.urandom(1 << 20))
    stop(single)
    several = serve("d1/x d2/x d3/x --network nas")
    assert open_ports() == ports
    moves_a_large_file(there)
    until("each block has three replicas", lambda: '"disks":1' in run("minfs --json cluster", None).replace(" ", ""))
    stop(several)
    run("umount d1")
    serve("d1/x d2/x d3/x --network nas")
    assert open_ports() == ports
    moves_a_large_file(there)
    write_durably("mnt/second", b"2")
    run(f"{there} minfs get /work/first got")
    assert Path("got").read_bytes() == first == Path("mnt/first").read_bytes()


def test_a_restored_server_keeps_its_ca():
    there = laptop()
    stop(serve("data"))
    os.mkdir("backups")
    Path("key").write_text(run("openssl rand -base64 32"))
    with open("data/config.yaml", "a") as config:
        config.write(f"backup: {{ to: {os.getcwd()}/backups, with_content: true, every: 2s, key_file: {os.getcwd()}/key }}\n")
    first = serve("data --network nas")
    connect_anna(there)
    run(f"{there} minfs put - /work/last", input=b"kept")
    until("a backup has the file", lambda: works("minfs backup extract --key-file key backups /work/last got"))
    stop(first)
    for directories in ["single", "a b c"]:
        restored = serve(f"{directories} --network nas --restore backups --key-file key")
        assert run(f"{there} minfs cat /work/last") == "kept"
        stop(restored)


def move(on, device, address):
    """The old address vanishes, so no connection is closed."""
    run(f"{on} ip address flush dev {device}")
    run(f"{on} ip address add {address}/24 dev {device}")


def test_a_mount_survives_a_home_network():
    there = laptop()
    serve("data --network nas")
    connect_anna(there)
    process, content = mount(there), os.urandom(5 << 20)
    write_durably("mnt/kept", content)
    move("", "near", "10.66.0.11")
    name_the_server("10.66.0.11")
    write_durably("mnt/after-the-move", content)

    assert Path("mnt/kept").read_bytes() == content
    Path("mnt/queued").write_text("closed, but not synced")
    process.send_signal(signal.SIGSTOP)
    move(there, "far", "10.66.0.12")
    # This waits until the session of the sleeping laptop has ended.
    run("minfs put - /work/kept", input=b"changed meanwhile")
    process.send_signal(signal.SIGCONT)
    until("the mount shows the change", lambda: works("grep -q meanwhile mnt/kept"))
    assert works("sync mnt") and works("minfs stat /work/queued")
    write_durably("mnt/after-the-sleep", content)
    assert Path("mnt/after-the-move").read_bytes() == content and process.poll() is None


def certify(name):
    """Makes a certificate of a public CA in a new directory, with certbot's names."""
    new_key = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    if not os.path.exists("public.pem"):
        run(f"{new_key} -subj /CN=public -days 3650 -keyout public.key -out public.pem")
    os.mkdir(name)
    extensions = "-addext subjectAltName=DNS:files.example.com -addext basicConstraints=CA:false"
    run(f"{new_key} -subj /CN={name} -days 900 -CA public.pem -CAkey public.key {extensions} -keyout {name}/privkey.pem -out {name}/fullchain.pem")


def link_live(name):
    os.symlink(name, "new")
    os.replace("new", "live")


def served(there, host, port, field):
    return run(["sh", "-c", f"{there} openssl s_client -connect {host}:{port} </dev/null 2>/dev/null | openssl x509 -noout -{field}"])


@contextmanager
def under_load(*commands):
    """Each command runs again and again, and must never fail."""
    results = []
    with repeating(lambda: results.extend((command, works(command)) for command in commands)):
        yield
        goal = len(results) + 2 * len(commands)
        until("the load goes on", lambda: len(results) >= goal)
    assert all(has_worked for _, has_worked in results), [command for command, has_worked in results if not has_worked]


def test_a_public_certificate_is_renewed_under_load():
    there, files = laptop(), "--https-cert live/fullchain.pem --https-key live/privkey.pem"
    assert "live/fullchain.pem" in run(f"minfs server data {files}", 1)
    server = serve(f"data --network nas {files}")
    connect_anna(there)
    assert "live/fullchain.pem" in run("minfs cluster", None)
    for name in ["first", "second", "third"]:
        certify(name)
    run("openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-521 -out p521.pem")
    assert "use P-256" in run("minfs s3 --listen :9100 --https-cert first/fullchain.pem --https-key p521.pem", 2)
    link_live("first")

    def until_served(name):
        for port in [9000, 13000]:
            until(f"{name} is served", lambda: name in served(there, "files.example.com", port, "subject"))  # noqa: B023
        until("there is no problem", lambda: metric("localhost:12000", "minfs_problems") == 0)

    until_served("first")
    random_file("object", 300_000)
    with under_load(f"{curl(there, 'public.pem')} -T object https://files.example.com:9000/work/a", f"{curl(there)} -T object https://nas:9000/work/b"):
        link_live("second")
        until_served("second")
        shutil.copy("third/fullchain.pem", "second")
        until("the alert is raised", lambda: metric("localhost:12000", "minfs_problems") == 1)
        until("the cause is shown", lambda: "is not the key of" in run("minfs cluster", None))
        assert "second" in served(there, "files.example.com", 9000, "subject")
        shutil.copy("third/privkey.pem", "second")
        until_served("third")

    # A gateway and a console of their own serve it, too.
    start("s3", f"minfs s3 --listen :9100 {files}")
    start("console", f"minfs console --listen :13100 {files}")
    for url in ["9100", "13100/login"]:
        until("it serves", lambda: works(f"{there} curl -sS --cacert public.pem https://files.example.com:{url}"))  # noqa: B023
    stop(server)


def test_its_own_certificates_are_renewed_under_load():
    # The server's clock begins ten minutes before a renewal.
    there, ahead = laptop(), int(PERIOD - time.time() % PERIOD - 600)
    serve("data --network nas", clock(ahead))
    connect_anna(there)
    mount(there)
    random_file("object", 300_000)
    before = served(there, "nas", 9000, "enddate")
    verified = f"{there} curl -sS --cacert {PROFILE}/ca.pem https://nas:9000"
    with under_load(f"{there} minfs put object /work/b", "dd if=object of=mnt/a conv=fsync", verified):
        with open(f"clock{ahead}", "r+b") as orders:
            orders.write(struct.pack("q", (ahead + 600) * 1000))
        until("it is renewed", lambda: served(there, "nas", 9000, "enddate") != before)


if __name__ == "__main__":
    main(tests_in(globals()), at_once=3)
