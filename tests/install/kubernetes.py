"""What the tests of both charts share: the node of node.sh, and a user who types the commands of the manual on it."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from common import PROGRAMS, ROOT, run, until

NODE = ROOT / "tests/install/node.sh"
# The manual's cluster needs three nodes, and waits for the DNS cache of a usual Kubernetes.
ONE_NODE = "--set spread.required=false,dnsCacheSeconds=5"


def on_node(test):
    """Runs this program again on a new node, where it calls `test` with a directory. With NODE_DIR, it takes the node that runs there."""
    if "KUBECACHEDIR" in os.environ and "NODE_DIR" in os.environ:
        work = Path(tempfile.mkdtemp(dir=os.environ["NODE_DIR"]))
        try:
            return test(work)
        except BaseException:
            subprocess.run("kubectl get pods -A; kubectl events -A --types Warning | tail -n 30", shell=True, check=False)
            raise
    again = [NODE, "run", sys.executable, "-Bu", *sys.argv]
    if "NODE_DIR" in os.environ:
        sys.exit(subprocess.call(again))
    with tempfile.TemporaryDirectory(prefix="minfs-node-") as parent:
        os.environ["NODE_DIR"] = f"{parent}/node"
        try:
            subprocess.run([NODE, "up"], cwd=ROOT, check=True)
            sys.exit(subprocess.call(again))
        finally:
            subprocess.run([NODE, "down"], check=True)


def block_of(guide, words):
    """The block of code in a guide that has these words."""
    (block,) = [block for block in (ROOT / "docs/guides" / guide).read_text().split("```")[1::2] if words in block]
    return block.removeprefix("yaml")


def get(*words):
    return json.loads(run("kubectl", "get", *words, "-o", "json"))


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    return any(c["type"] == "Ready" and c["status"] == "True" for c in conditions) and "deletionTimestamp" not in pod["metadata"]


def listens(port):
    with socket.socket() as tried:
        return tried.connect_ex(("127.0.0.1", port)) == 0


def tag_next():
    """Gives the image of MinFS the second tag `next`, for upgrades."""
    (image,) = [name for name in run("ctr", "-n", "k8s.io", "images", "ls", "-q").split() if re.search(r"/minfs:\d", name)]
    run("ctr", "-n", "k8s.io", "images", "tag", "--force", image, image.split(":")[0] + ":next")


class User:
    """Types commands in a directory of its own."""

    def __init__(self, home):
        self.home, self.forwards = home, {}
        shutil.copytree(ROOT / "ops/helm", home / "ops/helm")
        self.env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "HOME": str(home), "KUBECONFIG": os.environ["KUBECONFIG"]}
        self.env["AWS_EC2_METADATA_DISABLED"] = "true"

    def type(self, text):
        """Returns what the commands print."""
        printed = ""
        for command in re.findall(r"^for .* do\n(?: .*\n)+done$|^\S.*", text, re.M):
            print("$", command)
            if found := re.fullmatch(r"(kubectl .*port-forward \S+ (\d+).*?)(?: &)?", command):
                self.forward(found[1], int(found[2]))
            elif command.startswith("export "):
                self.env |= dict(pair.split("=", 1) for pair in self.shell(f"{command}; env -0").split("\0")[:-1])
            else:
                printed += self.shell(f"{command} {ONE_NODE}" if re.match("helm install .*ops/helm/minfs ", command) else command)
        return printed

    def forward(self, command, port):
        self.end_forwards(port)
        self.forwards[port] = subprocess.Popen(command.split(), env=self.env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        until(f"the port {port} is forwarded", lambda: listens(port))

    def end_forwards(self, *ports):
        for port in set(ports or self.forwards) & set(self.forwards):
            process = self.forwards.pop(port)
            process.send_signal(signal.SIGKILL)
            process.wait()

    def shell(self, command):
        return run("bash", "-euo", "pipefail", "-c", command, cwd=self.home, env=self.env, limit=600)

    def manual(self, words):
        """Types the block that has these words in the section on Kubernetes of the guide to the installation."""
        section = (ROOT / "docs/guides/install.md").read_text().split("\n## Kubernetes\n")[1].split("\n## ")[0]
        (block,) = [block for block in section.split("```")[1::2] if words in block]
        return self.type(block)

    def refused(self, command, why):
        printed = self.shell(f"! {command} 2>&1")
        assert why in printed, f"{command}: {printed}"
