"""A clean Debian root, and namespaces in which a test can run containers and leave nothing behind."""

import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from common import ROOT, run, until

# What an administrator has, what the tests look with, and what the image of Rust has besides the compiler.
PACKAGES = "systemd,dbus,iproute2,curl,ca-certificates,man-db,bash-completion,zsh,fish,fuse3,binutils"


def debian(packages=PACKAGES):
    """A root of this machine's release, so that it has the C library for the programs. It is kept for the next run."""
    release = platform.freedesktop_os_release()["VERSION_CODENAME"]
    root = Path.home() / ".cache/minfs" / f"{release}-{hashlib.sha256(packages.encode()).hexdigest()[:8]}"
    if not root.exists():
        print(f"making {root}")
        begun = root.with_suffix(".part")
        shutil.rmtree(begun, ignore_errors=True)
        root.parent.mkdir(parents=True, exist_ok=True)
        run("mmdebstrap", "--variant=apt", f"--include={packages}", release, begun, limit=1200)
        begun.rename(root)
    return root


def main(way, prepare, test):
    """Calls `prepare(directory)`, and then `test(directory)` with its own network, mounts, processes and cgroups."""
    if sys.argv[1:2] == ["inside"]:
        run("ip", "link", "set", "lo", "up")
        run("mount", "-t", "tmpfs", "-o", "mode=755", "none", "/run")
        run("mount", "-t", "sysfs", "none", "/sys")
        run("mount", "-t", "cgroup2", "none", "/sys/fs/cgroup")
        return test(Path(sys.argv[2]))

    if os.geteuid() != 0:
        sys.exit("this test needs root")
    print(end=run(ROOT / "scripts/setup.sh", way, limit=1200))
    mount = run("findmnt", "--types=cgroup2", "--output=TARGET", "--noheadings", "--first-only").strip()
    own = Path("/proc/self/cgroup").read_text().split("0::")[1].strip()
    cgroup = Path(mount + own) / f"minfs-{way}-{os.getpid()}"
    with tempfile.TemporaryDirectory(prefix=f"minfs-{way}-") as work:
        os.chmod(work, 0o755)
        prepare(Path(work))
        cgroup.mkdir()
        unshare = ["unshare", "--net", "--mount", "--cgroup", "--pid", "--fork", "--kill-child", "--mount-proc"]
        # The shell is process 1, and reaps orphans. When it ends, the kernel ends all others.
        inside = ["sh", "-c", '"$@"; exit', "sh", sys.executable, sys.argv[0], "inside", work]
        try:
            code = subprocess.run([*unshare, *inside], preexec_fn=lambda: join(cgroup), check=False).returncode
        finally:
            until("all processes have ended", lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
            for directory, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(directory)
    sys.exit(code)


def join(cgroup):
    (cgroup / "cgroup.procs").write_text("0")
