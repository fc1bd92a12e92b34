"""Hosts for tests of bad days: a slow link between two of them, small disks, and wrong clocks.

Each test runs in a network and a mount namespace of its own, so it may use the default ports. It needs root.

    python3 SUITE.py BIN_DIR [TEST...]
"""

import collections
import contextlib
import fcntl
import os
import select
import shlex
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
from functions import all_pass  # noqa: E402
from wait import repeating, until  # noqa: E402, F401

NEAR, FAR = "10.66.0.1", "10.66.0.2"
KEYS = {"MINFS_ACCESS_KEY": "tester", "MINFS_SECRET_KEY": "a-made-up-secret"}
TRUSTED = "--trusted-networks 10.66.0.0/24"
processes = []


def words(command):
    return shlex.split(command) if isinstance(command, str) else command


def run(command, code=0, **options):
    """Checks the exit code, and returns all output."""
    done = subprocess.run(
        words(command), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=600, check=False, **options
    )
    said = done.stdout.decode(errors="replace")
    assert code is None or done.returncode == code, f"{command}: exit {done.returncode}: {said}"
    return said


def works(command):
    return subprocess.run(words(command), capture_output=True, timeout=120, check=False).returncode == 0


def start(name, command):
    with open(f"{name}.log", "ab") as log:
        processes.append(subprocess.Popen(words(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log))
    return processes[-1]


def stop(process):
    process.terminate()
    process.wait(60)


def fetch(address, path):
    """The status and the text of a page of the monitoring."""
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}{path}", timeout=5) as page:
            return page.status, page.read().decode()
    except urllib.error.HTTPError as refused:
        return refused.code, refused.read().decode()
    except OSError:
        return 0, ""


def metric(address, name):
    lines = (line.split() for line in fetch(address, "/metrics")[1].splitlines())
    return next((float(line[1]) for line in lines if line[0] == name), None)


def mount_loop(place: str, size: str) -> None:
    """A new disk for a benchmark. It has no page cache of its own, and goes when it is unmounted."""
    run(f"mkfs.ext4 -q -O encrypt -E lazy_itable_init=0,lazy_journal_init=0 {place}.img {size}")
    device = run(f"losetup --find --show --direct-io=on {place}.img").strip()
    run(f"mount {device} {place}")
    run(f"losetup --detach {device}")


def random_file(name, size):
    Path(name).write_bytes(os.urandom(size))


def disk(name, options):
    os.makedirs(name, exist_ok=True)
    run(f"mount -t tmpfs -o {options} none {name}")


def start_server(command, name="server"):
    """Starts `minfs server` with an empty log, and waits until it serves."""
    log = Path(f"{name}.log")
    log.write_text("")
    process = start(name, command)
    until(f"{name} serves", lambda: "Try it" in log.read_text() or process.poll() is not None, 120)
    assert process.poll() is None, log.read_text()
    return process


def server(name, more="", before="", s3="127.0.0.1:9000"):
    return start_server(f"{before} minfs server --data {os.getcwd()}/{name} --s3 {s3} {more}", name)


def meta_server(host, replication, more="", scheduler=""):
    peer = f'{{id: m, raft_addr: "{host}:10090", grpc_addr: "{host}:9090"}}'
    cluster = f"{{default_replication: {replication}, min_write_replicas: 1}}"
    more = f"scheduler: {{balance_rate: 0, {scheduler}}}\n{more}"
    Path("config.yaml").write_text(f"etcd: {{endpoints: []}}\ncluster: {cluster}\nraft: {{peers: [{peer}]}}\n{more}")
    os.environ["MINFS_SERVER"] = f"{host}:9090"
    start("m", f"metaserver --config config.yaml --node-id m --data-dir m --bootstrap {TRUSTED}")
    run("minfs mkdir /up")


def data_server(number, host, more="", before=""):
    options = f"--id d{number} --data-dir d{number} --advertise {host}:800{number} --listen {host} {TRUSTED} {more}"
    process = start(f"d{number}", f"{before} dataserver {options} --metaserver {os.environ['MINFS_SERVER']}")
    until(f"d{number} is ready", lambda: fetch(f"{host}:1100{number}", "/ready")[0] == 200)
    return process


def slow_dns(seconds):
    """Gives this namespace a name server that resolves every name to 127.0.0.1, after a delay."""
    port = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    port.bind(("127.0.0.1", 53))
    record = struct.pack("!3HIH4B", 0xC00C, 1, 1, 5, 4, 127, 0, 0, 1)

    def serve():
        while True:
            query, sender = port.recvfrom(512)
            wants_ipv4 = query[-4:-2] == b"\0\1"
            answer = query[:2] + struct.pack("!5H", 0x8180, 1, wants_ipv4, 0, 0) + query[12:] + record * wants_ipv4
            threading.Timer(seconds, port.sendto, (answer, sender)).start()

    threading.Thread(target=serve, daemon=True).start()
    Path("resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30\n")
    run("mount --bind resolv.conf /etc/resolv.conf")


def clock(seconds):
    """The beginning of a command whose wall clock is wrong."""
    library, orders = Path("preload.so").absolute(), Path(f"clock{seconds}").absolute()
    if not library.exists():
        run(["cc", "-std=c23", "-shared", "-fPIC", "-o", library, Path(__file__).parent / "../faults/preload.c", "-ldl"])
    orders.write_bytes(struct.pack("4q", seconds * 1000, 0, 0, 0))
    return f"env LD_PRELOAD={library} MINFS_FAULTS_PRELOAD={orders}"


def delay_line(ends, seconds):
    """Passes the packets of two tun devices to each other, later. Not every kernel has netem."""
    waiting = collections.deque()
    while True:
        select.select(ends, [], [], max(0, waiting[0][0] - time.monotonic()) if waiting else None)
        due = time.monotonic() + seconds
        for end, other in (ends, ends[::-1]):
            with contextlib.suppress(BlockingIOError):
                while True:
                    waiting.append((due, other, os.read(end, 2048)))
        while waiting and waiting[0][0] <= time.monotonic():
            _, end, packet = waiting.popleft()
            # That end may not be up yet.
            with contextlib.suppress(OSError):
                os.write(end, packet)
        time.sleep(0.001)


def link(mbit):
    """Makes the host FAR, 30 ms from NEAR, behind a queue of 100 ms. Returns the beginning of a command that runs there."""
    ends = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(2)]
    set_interface, tun_without_header = 0x400454CA, 0x1001
    for end, name in zip(ends, [b"near", b"far"], strict=True):
        fcntl.ioctl(end, set_interface, struct.pack("16sH22x", name, tun_without_header))
    line = f"import hosts; hosts.delay_line({ends}, 0.0145)"
    processes.append(subprocess.Popen([sys.executable, "-c", line], pass_fds=ends, cwd=Path(__file__).parent))
    host = start("far", "unshare --net sleep 3600").pid
    until("the far host exists", lambda: os.readlink(f"/proc/{host}/ns/net") != os.readlink("/proc/self/ns/net"))
    run(f"ip link set far netns {host}")
    there = f"nsenter --net=/proc/{host}/ns/net"
    for on, device, own, other in [("", "near", NEAR, FAR), (there, "far", FAR, NEAR)]:
        run(f"{on} ip link set lo up")
        run(f"{on} ip link set {device} up txqueuelen 10000")
        run(f"{on} ip address add {own} dev {device}")
        run(f"{on} ip route add {other} dev {device} congctl cubic")
        run(f"{on} tc qdisc replace dev {device} root tbf rate {mbit}mbit burst {max(4000, mbit * 500)} latency 100ms")
    return there


def carried():
    """The bytes that have come from the far host, and that have gone there."""
    line = next(line.split() for line in Path("/proc/net/dev").read_text().splitlines() if "near:" in line)
    return int(line[1]), int(line[9])


def run_alone(test):
    run("ip link set lo up")
    with tempfile.TemporaryDirectory() as folder:
        # A flush takes no time there, and the namespace takes the rest away.
        disk(folder, "mode=755")
        os.chdir(folder)
        # The witness of two disks goes there.
        os.environ["XDG_STATE_HOME"] = f"{folder}/state"
        try:
            test()
        except BaseException:
            # A look into a mount whose server has stopped would wait for ever.
            inner = [Path(name, "minfs.log") for name in os.listdir() if not name.startswith("mnt")]
            for log in [*Path().glob("*.log"), *filter(Path.exists, inner)]:
                print(f"--- {log}", *[line for line in log.read_text(errors="replace").splitlines() if " INFO " not in line][-8:], sep="\n")
            raise
        finally:
            for process in processes:
                process.kill()
            os.chdir("/")
            run(f"umount --lazy {folder}")


def benchmark(measure):
    """Calls `measure` in a new directory below TMPDIR, with the optimized programs that the first argument names."""
    run([Path(__file__).resolve().parents[2] / "scripts/checks/optimized.sh", sys.argv[1]])
    os.environ |= KEYS | {"PATH": f"{os.path.abspath(sys.argv[1])}:{os.environ['PATH']}", "no_proxy": "*"}
    run("ip link set lo up")
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        try:
            measure()
        finally:
            for process in processes:
                stop(process)
            for place in filter(os.path.ismount, os.listdir()):
                run(f"umount {place}")


def tests_in(names):
    """Returns each function `test_NAME` of a module by its NAME."""
    return {name.removeprefix("test_"): test for name, test in names.items() if name.startswith("test_")}


def main(tests, at_once):
    """Runs the tests, which are functions by their names, each in a process of its own."""
    programs, names = os.path.abspath(sys.argv[1]), sys.argv[2:] or list(tests)
    if os.environ.get("MINFS_IN_NAMESPACE"):
        return run_alone(tests[names[0]])
    inherited = {name: value for name, value in os.environ.items() if "proxy" not in name.lower() and name[:4] != "AWS_"}
    path = f"{programs}:{os.environ['PATH']}"
    environment = inherited | KEYS | {"PATH": path, "MINFS_IN_NAMESPACE": "1", "MINFS_SERVER": "localhost:9090"}

    def in_namespaces(name):
        command = ["unshare", "--net", "--mount", sys.executable, "-u", os.path.abspath(sys.argv[0]), programs, name]
        done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
        print(done.stdout.decode(errors="replace"), end="", flush=True)
        assert done.returncode == 0, "its output is above"

    return sys.exit(not all_pass({name: partial(in_namespaces, name) for name in names}, at_once))
