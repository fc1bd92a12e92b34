"""A clean Debian machine with its own systemd, on the bridge `switch`. It needs the namespaces of `sandbox.main`."""

import os
import secrets
import signal
import subprocess
from pathlib import Path

import sandbox
from common import run, succeeds, until


class Machine:
    """A machine in the test's network. Called with a script, it runs that there."""

    def __init__(self, work, name, addresses, binds, has_own_network=True):
        """`addresses` are those of all machines, by name. `binds` are OUTSIDE:INSIDE."""
        self.name = name
        self.root = work / name / "root"
        for part in ["root", "upper", "work"]:
            (work / name / part).mkdir(mode=0o755, parents=True)
        layers = f"lowerdir={sandbox.debian()},upperdir={work / name}/upper,workdir={work / name}/work"
        run("mount", "-t", "overlay", "-o", layers, "overlay", self.root)
        (self.root / "etc/hostname").write_text(f"{name}\n")
        # Debian's installer gives a machine's own name this address.
        names = addresses | {"localhost": "127.0.0.1", name: "127.0.1.1"}
        (self.root / "etc/hosts").write_text("".join(f"{ip} {host}\n" for host, ip in names.items()))
        (self.root / "etc/resolv.conf").write_text("")
        self.options = [f"--directory={self.root}", f"--machine={name}"]
        self.options += [f"--bind={bind}" for bind in [f"{work}/shared:/shared", "/dev/fuse", *binds]]
        if has_own_network:
            run("ip", "netns", "add", name)
            run("ip", "link", "add", name, "up", "master", "switch", "type", "veth", "peer", "name", "eth0", "netns", name)
            run("ip", "-netns", name, "address", "add", f"{addresses[name]}/24", "dev", "eth0")
            for device in ["lo", "eth0"]:
                run("ip", "-netns", name, "link", "set", device, "up")
            self.options.append(f"--network-namespace-path=/run/netns/{name}")
        self.boot()
        self("useradd --create-home anna")

    def boot(self):
        cgroup = Path("/sys/fs/cgroup") / f"{self.name}-{secrets.token_hex(4)}"
        cgroup.mkdir()
        alone = ["--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--timezone=off", "--console=passive"]
        command = ["systemd-nspawn", "--quiet", "--boot", *alone, *self.options]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, preexec_fn=lambda: sandbox.join(cgroup))

        def first_process():
            assert self.process.poll() is None, "systemd-nspawn has ended"
            processes = cgroup / "payload/init.scope/cgroup.procs"
            return processes.exists() and processes.read_text().split()

        self.pid = until(f"systemd runs on {self.name}", first_process)[0]
        until(f"{self.name} has booted", lambda: self("systemctl is-system-running", code=None).strip() in ("running", "degraded"))

    def power_off(self):
        os.kill(int(self.pid), signal.SIGRTMIN + 4)
        self.process.wait(timeout=120)

    def cut_power(self):
        os.kill(int(self.pid), signal.SIGKILL)
        self.process.wait(timeout=120)

    def command(self, script, user):
        environment = ["PATH=/usr/sbin:/usr/bin", "LANG=C.UTF-8", f"HOME={'/root' if user == 'root' else f'/home/{user}'}"]
        account = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups", "env", "-i", *environment]
        return ["nsenter", f"--target={self.pid}", "--all", *account, "bash", "-eo", "pipefail", "-c", f"cd; {script}"]

    def __call__(self, script, user="root", **options):
        return run(*self.command(script, user), **options)

    def until(self, script, user="root"):
        until(f"on {self.name}: {script}", lambda: succeeds(*self.command(script, user)))

    def install(self, package):
        self(f"DEBIAN_FRONTEND=noninteractive apt-get install -y -o Dpkg::Options::=--force-confold /shared/{package}.deb")
