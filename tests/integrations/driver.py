"""The CSI driver as a kubelet uses it. The caller must have a mount namespace of its own.

The driver and each pod get another one, with the propagation that Kubernetes gives them.
"""

import ctypes
import os
import re
import struct
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import servers  # noqa: E402

PROTO = servers.ROOT / "crates/csi/csi.proto"
CALLS = {
    name: (service, asked, answered)
    for service, body in re.findall(r"service (\w+) \{(.*?)\}", PROTO.read_text(), re.S)
    for name, asked, answered in re.findall(r"rpc (\w+)\((\w+)\) returns \((\w+)\)", body)
}
INVALID, NOT_FOUND, EXISTS, PRECONDITION, ABORTED, OUT_OF_RANGE, INTERNAL, UNAVAILABLE, DATA_LOSS = 3, 5, 6, 9, 10, 11, 13, 14, 15


class Refused(Exception):
    pass


def call(socket, name, text=""):
    """Takes and returns the text format of protobuf."""
    service, asked, answered = CALLS[name]

    def protoc(option, data):
        return subprocess.run(["protoc", option, f"-I{PROTO.parent}", PROTO], input=data, stdout=subprocess.PIPE, check=True).stdout

    message = protoc(f"--encode=csi.v1.{asked}", text.encode())
    curl = ["curl", "-s", "--http2-prior-knowledge", "--unix-socket", socket, "-D", "/dev/stderr", "--data-binary", "@-", "-m", "90"]
    curl += ["-H", "content-type: application/grpc", f"http://localhost/csi.v1.{service}/{name}"]
    done = subprocess.run(curl, input=b"\0" + len(message).to_bytes(4) + message, capture_output=True, check=False)
    headers = dict(re.findall(r"(grpc-\w+): (.*)\r", done.stderr.decode()))
    if headers.get("grpc-status") != "0":
        raise Refused(int(headers.get("grpc-status", 14)), unquote(headers.get("grpc-message", "")))
    return protoc(f"--decode=csi.v1.{answered}", done.stdout[5:]).decode()


def code_of(work, *arguments, **more):
    try:
        work(*arguments, **more)
    except Refused as refused:
        return refused.args[0]
    return 0


def capability(flags=()):
    return "{ mount { " + " ".join(f'mount_flags: "{flag}"' for flag in flags) + " } access_mode { value: 5 } }"


def bind_id_mapped(source, target, user_namespace):
    """As a container runtime does it for a pod with `hostUsers: false`."""
    open_tree, move_mount, mount_setattr, here = 428, 429, 442, -100
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    with open(user_namespace) as users:
        tree = syscall(open_tree, here, bytes(source), 1)
        mapping = struct.pack("4Q", 0x100000, 0, 0, users.fileno())
        if syscall(mount_setattr, tree, b"", 0x1000, mapping, len(mapping)) or syscall(move_mount, tree, b"", here, bytes(target), 4):
            raise OSError(ctypes.get_errno(), "cannot id-map the mount")
    os.close(tree)


def spawn(*words, environment=None):
    """Runs `minfs csi` in a mount namespace of its own, as in a container with Bidirectional mounts."""
    command = ["unshare", "--mount", "--propagation", "unchanged", servers.PROGRAMS / "minfs", "csi", *words]
    with open(servers.WORK / "servers.log", "a") as log:
        servers.processes.append(subprocess.Popen(command, stderr=log, env=servers.ENVIRONMENT | (environment or {})))
    return servers.processes[-1]


class Driver(servers.Program):
    def __init__(self, *words, environment=None):
        self.socket, self.words, self.environment = servers.local_tree({}) / "csi.sock", words, environment
        self.start()

    def start(self):
        self.process = spawn(*self.words, f"--endpoint=unix://{self.socket}", environment=self.environment)
        servers.until("the driver answers", lambda: code_of(call, self.socket, "Probe") == 0)


class Controller(Driver):
    def __init__(self, *options, **more):
        super().__init__("controller", *options, **more)

    def create(self, name, size=10**9, source=""):
        asked = f'name: "{name}" capacity_range {{ required_bytes: {size} }} volume_capabilities {capability()}'
        return call(self.socket, "CreateVolume", asked + (source and f" volume_content_source {{ {source} }}"))


class Node(Driver):
    """`alone`: it has no mounter beside it, and runs the mounts itself."""

    def __init__(self, *options, alone=False, **more):
        self.kubelet, self.mounter = servers.local_tree({}), None
        subprocess.run(["mount", "--bind", "--make-shared", self.kubelet, self.kubelet], check=True)
        if not alone:
            options += (f"--mounts-dir={self.kubelet}/run",)
            self.start_mounter()
        super().__init__("node", "--node-id=node", *options, **more)

    def start_mounter(self):
        (socket := self.kubelet / "run/mounter.sock").unlink(missing_ok=True)
        self.mounter = spawn("mounter", f"--mounts-dir={socket.parent}")
        servers.until("the mounter listens", socket.exists)

    def mounts(self):
        parent = (self.mounter or self.process).pid
        children = Path(f"/proc/{parent}/task/{parent}/children").read_text().split()
        return [int(pid) for pid in children]

    def end(self):
        for process in filter(None, (self.process, self.mounter)):
            process.kill()
        subprocess.run(["umount", "--lazy", self.kubelet], check=True)

    def publish(self, volume, pod, readonly=False, flags=(), more=""):
        asked = f'volume_id: "{volume}" staging_target_path: "{self.kubelet}" volume_capability {capability(flags)} {more}'
        call(self.socket, "NodeStageVolume", asked)
        call(self.socket, "NodePublishVolume", f'{asked} target_path: "{self.kubelet / pod}" readonly: {str(readonly).lower()}')
        return self.kubelet / pod

    def unpublish(self, volume, pod):
        call(self.socket, "NodeUnpublishVolume", f'volume_id: "{volume}" path: "{self.kubelet / pod}"')

    def unstage(self, volume):
        call(self.socket, "NodeUnstageVolume", f'volume_id: "{volume}" path: "{self.kubelet}"')


class Container:
    """It has a target at `self.data`. `propagation`: slave for HostToContainer, or private for None. `access`: ro for `readOnly`."""

    def __init__(self, target, propagation="private", access="rw"):
        self.data = servers.local_tree({})
        script = 'mount --rbind "$0" "$1" && mount --make-r$2 "$1" && { [ $3 = rw ] || mount -o remount,bind,ro "$1"; } && echo && exec cat'
        command = ["unshare", "--mount", "--propagation", "slave", "sh", "-c", script, target, self.data, propagation, access]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        servers.processes.append(self.process)
        assert self.process.stdout.readline()
        self.namespace = f"/proc/{self.process.pid}/ns/mnt"

    def run(self, script, user=1234):
        """Returns what it prints, with its errors."""
        command = ["nsenter", f"--mount={self.namespace}", "sh", "-c", f'cd "{self.data}" && exec "$@"', "sh"]
        command += ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "sh", "-c", script]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60, check=False).stdout

    def end(self):
        self.process.communicate()
