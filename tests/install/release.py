"""The files of scripts/release.sh, the quick start from its archive in a bare Debian root, and the GitHub workflows.

The script runs in a tagged copy of the checkout. There, a stand-in for scripts/build-optimized.sh names the given programs."""

import os
import re
import shutil
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import podman
import sandbox
from common import PROGRAMS, ROOT, run

sys.path.append(str(ROOT / "scripts"))
from manual import quick_start  # noqa: E402

TOOLS = Path.home() / ".cache/minfs/release/bin"
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
ARCHITECTURE = run("dpkg", "--print-architecture").strip()
NAMES = ["minfs", "metaserver", "dataserver"]
ARCHIVE = f"minfs-{VERSION}-linux-{ARCHITECTURE}.tar.gz"
PACKAGE = f"minfs_{VERSION}_{ARCHITECTURE}.deb"
IMAGE = f"minfs-{VERSION}-image-{ARCHITECTURE}.tar"
CHARTS = {name: f"{name}-{VERSION}-chart.tgz" for name in ["minfs", "minfs-csi"]}
SUMS = f"SHA256SUMS-{ARCHITECTURE}"
# The quick start uses curl. Apart from that, the root has only apt and Debian's essential packages.
BARE = "curl"


def write_script(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


class Checkout:
    """A copy of the checkout, with one commit that has the tag of the release."""

    def __init__(self, work, name):
        self.root, self.builds = work / name, work / f"{name}.builds"
        self.root.mkdir()
        listed = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT).split("\0")
        run("cp", "--parents", "-t", self.root, *(file for file in listed if (ROOT / file).is_file()), cwd=ROOT)
        self.builds.write_text("")
        write_script(self.root / "scripts/build-optimized.sh", f"echo built >>'{self.builds}'; echo '{PROGRAMS}'")
        self.edit("CHANGELOG.md", "^## Unreleased$", f"## {VERSION}")
        self.git("init")
        self.git("add", "--all")
        self.git("commit", "--message=A release")
        self.git("tag", f"v{VERSION}")

    def git(self, *arguments):
        environment = {"PATH": os.environ["PATH"]}
        run("git", "-c", "user.name=Anna", "-c", "user.email=anna@localhost", *arguments, cwd=self.root, env=environment)

    def edit(self, file, pattern, replacement):
        path = self.root / file
        path.write_text(re.sub(pattern, replacement, path.read_text(), flags=re.MULTILINE))

    def release(self, out, **variables):
        """Runs the script from another directory, with a relative path."""
        command = [self.root / "scripts/release.sh", out.name]
        environment = {"PATH": os.environ["PATH"]} | variables
        return subprocess.run(command, cwd=out.parent, env=environment, capture_output=True, text=True, timeout=1200, check=False)


def refusals(work):
    checkout, out = Checkout(work, "faulty"), work / "refused"

    def refused(message, **variables):
        done = checkout.release(out, **variables)
        assert done.returncode != 0 and message in done.stderr, (message, done)
        assert not checkout.builds.read_text(), f"the build ran before the refusal: {message}"
        assert not out.exists() or not os.listdir(out), os.listdir(out)
        checkout.git("restore", ".")

    def programs(says):
        for name in NAMES:
            write_script(work / "programs" / name, f"printf '{name} {says}\\n'")
        return work / "programs"

    checkout.git("tag", "v99.0.0")
    refused(f"has the tag v99.0.0, but Cargo.toml says {VERSION}")
    checkout.git("tag", "--delete", "v99.0.0")
    for chart, field in [("minfs", "version"), ("minfs-csi", "appVersion")]:
        checkout.edit(f"ops/helm/{chart}/Chart.yaml", f"^{field}: .*", f"{field}: 99.0.0")
        refused(f"{field} is 99.0.0 in ops/helm/{chart}/Chart.yaml")
    checkout.edit("CHANGELOG.md", f"^## {VERSION}$", f"## Unreleased\n\n## {VERSION}")
    refused("the newest section of CHANGELOG.md is 'Unreleased'")
    checkout.edit("README.md", "MinFS", "MaxFS")
    refused("the files differ from the tag")
    write_script(work / "newer/getconf", "echo glibc 2.39")
    refused("this machine has glibc 2.39", PATH=f"{work}/newer:{os.environ['PATH']}")
    (work / "few").mkdir()
    for tool in ["bash", "dirname", "realpath", "sed", "git", "dpkg-deb"]:
        (work / "few" / tool).symlink_to(shutil.which(tool))
    refused("buildah is missing", PATH=work / "few")
    refused("minfs is missing", MINFS_BIN_DIR=work / "nowhere")
    refused("says 'minfs 99.0.0'", MINFS_BIN_DIR=programs("99.0.0"))
    refused("not optimized", MINFS_BIN_DIR=programs(f"{VERSION}\\nnot optimized"))
    # This fails after the charts are made.
    checkout.edit("scripts/image.sh", "^umask 022$", "echo the disk is full >&2; exit 1")
    checkout.git("tag", "--delete", f"v{VERSION}")
    refused("the disk is full", MINFS_BIN_DIR=PROGRAMS)


def make(work):
    checkout, out = Checkout(work, "checkout"), work / "out"
    (checkout.root / "ops/helm/minfs/untracked.yaml").write_text("secret: key\n")
    out.mkdir()
    older = f"minfs_0.0.1_{ARCHITECTURE}.deb"
    for file in [older, ARCHIVE, SUMS]:
        (out / file).write_text("from an earlier run\n")
    begun = time.monotonic()
    done = checkout.release(out)
    assert done.returncode == 0, done.stderr
    print(f"made in {time.monotonic() - begun:.0f} s:")
    assert checkout.builds.read_text() == "built\n"
    files = [ARCHIVE, PACKAGE, IMAGE, *CHARTS.values()]
    for file in files:
        print(f"  {file}: {(out / file).stat().st_size / 2**20:.1f} MiB")
    assert sorted(done.stdout.splitlines()) == sorted(str(out / file) for file in [*files, SUMS])
    assert sorted(os.listdir(out)) == sorted([*files, SUMS, older])
    assert sorted(run("sha256sum", "--check", SUMS, cwd=out).splitlines()) == sorted(f"{file}: OK" for file in files)
    for file in [ARCHIVE, CHARTS["minfs"]]:
        assert "untracked.yaml" not in run("tar", "--list", "--file", out / file)


def prepare(work):
    workflows = sorted((ROOT / ".github/workflows").glob("*.yml"))
    run(TOOLS / "actionlint", *workflows, cwd=ROOT)
    print(f"actionlint accepts {', '.join(file.name for file in workflows)}")
    refusals(work)
    print("bad input is refused before the build, and a failure leaves no file")
    make(work)
    sandbox.debian(BARE)


def charts(out):
    """A packed chart must give the same objects as its directory."""
    values = {"minfs": "mode=cluster,s3.existingSecret=key,caSecret=ca", "minfs-csi": "server=minfs:9090"}
    for name, file in CHARTS.items():
        template = [TOOLS / "helm", "template", "--kube-version=1.34.0", "--set", values[name], name]
        objects = run(*template, out / file)
        assert f'image: "minfs:{VERSION}"' in objects
        assert objects == run(*template, ROOT / "ops/helm" / name)


def image(work):
    podman.use_own_store(work)
    # Podman keeps a cache there.
    run("mount", "--mkdir", "-t", "tmpfs", "none", "/var/lib/containers")
    run("podman", "load", "--input", work / "out" / IMAGE)
    assert run("podman", "run", "--rm", "--pull=never", "--network=none", f"minfs:{VERSION}", "--version") == f"minfs {VERSION}\n"


def bare_root(work):
    """Mounts a bare Debian with the account anna. The directory `work` has the same path inside."""
    root = work / "bare/root"
    for part in ["root", "upper", "work"]:
        (work / "bare" / part).mkdir(parents=True)
    layers = f"lowerdir={sandbox.debian(BARE)},upperdir={work}/bare/upper,workdir={work}/bare/work"
    run("mount", "-t", "overlay", "-o", layers, "overlay", root)
    for directory in ["/dev", "/proc", "/sys", work]:
        run("mount", "--mkdir", "--bind", directory, f"{root}{directory}")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    (root / "etc/resolv.conf").write_text("")
    run("chroot", root, "useradd", "--create-home", "anna")
    run("chroot", root, "install", "-d", "-o", "anna", work / "printed")
    return root


def archive(work, root):
    """Follows the section on the archive in docs/guides/install.md, and then the quick start."""
    variables = {"PATH": "/usr/bin:/bin", "HOME": "/home/anna", "LANG": "C.UTF-8"}
    bash = [shutil.which("chroot"), "--userspec=anna:anna", str(root), "env", "--chdir=/home/anna", "bash"]
    unpack = f"""
        cp {work}/out/{ARCHIVE} {work}/out/{SUMS} .
        sha256sum --check --ignore-missing {SUMS}
        tar -xf {ARCHIVE}
    """
    run(*bash, "-ec", unpack, env=variables)
    assert run(*bash, "-c", "command -v cargo rustc cc minfs", env=variables, code=None) == ""
    steps = quick_start.read_steps()
    [path] = [step for step in steps if step.command.startswith("export PATH=")]
    path.command = f"cd minfs-{VERSION} && export PATH=$PWD/bin:$PATH"
    quick_start.follow(steps, bash, work, variables, work / "printed")
    print(f"the quick start works from the archive: {len(steps)} commands")


def package(work, root):
    run("chroot", root, "apt-get", "install", "--yes", "--no-install-recommends", work / "out" / PACKAGE)
    for name in NAMES:
        assert run("chroot", root, name, "--version") == f"{name} {VERSION}\n"


def test(work):
    charts(work / "out")
    image(work)
    root = bare_root(work)
    archive(work, root)
    package(work, root)
    print("Helm renders the charts, Podman runs the image, and apt installs the package")


sandbox.main("release", prepare, test)
