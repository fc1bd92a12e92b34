"""The container image and the compose files. Podman runs them with runc, and serves Docker's API to docker-compose."""

import json
import os
import secrets
import shutil
import subprocess
import tarfile
import time
from pathlib import Path

import podman
import sandbox
from common import NOBODY, PROGRAMS, ROOT, need, run, succeeds, until

KEY, SECRET = "tester", secrets.token_hex(16)
CONTENT = secrets.token_hex(3_000_000)
ADDRESS = "127.0.0.1:9000"


def prepare(work):
    """Builds the whole Containerfile, which needs the network for apt-get.

    There is no registry, so a clean Debian takes the place of Rust's image, and the programs that of the compiler."""
    need("Run: scripts/setup.sh compose", "docker-compose")
    text = (ROOT / "Containerfile").read_text()
    build = "cargo build --release --locked"
    assert text.count(build) == 1
    sources = run("git", "ls-files", "--", "Cargo.*", "*.yaml", "src", "crates", "ops", "tests", "benches", cwd=ROOT).splitlines()
    (work / "sources").write_text("".join(f"{file}\0" for file in sources if (ROOT / file).exists()))
    instead = "protoc --version && xargs -0 ls </sources >/dev/null && mkdir target && ln -s /programs target/release"
    (work / "Containerfile").write_text(text.replace(build, instead))
    # setup.sh asks Rust for its version.
    toolchain = run("rustc", "--print", "sysroot").strip()
    script = """
        base=$(buildah from scratch)
        buildah add --quiet "$base" "$1" /
        buildah config --env PATH=/rust/bin:/usr/sbin:/usr/bin "$base"
        buildah commit --quiet --rm "$base" stand-in
        buildah build --format docker --identity-label=false --pull-never --from stand-in --isolation chroot \
            --volume "$2:/rust:ro" --volume "$3:/programs:ro" --volume "$4/sources:/sources:ro" \
            --file "$4/Containerfile" --tag whole .
    """
    podman.use_own_store(work)
    run("unshare", "--mount", "sh", "-ec", script, "sh", sandbox.debian(), toolchain, PROGRAMS, work, cwd=ROOT, limit=900)


def s3(path, *arguments, secret=SECRET, **options):
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{KEY}:{secret}", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    return run("curl", "-q", "-sS", "--noproxy", "*", "--fail-with-body", *signed, *arguments, f"http://{ADDRESS}/{path}", **options)


def put(path):
    s3(path, "-X", "PUT", "--data-binary", "@-", "-H", "Content-Type: text/plain", input=CONTENT, **NOBODY)


def has(path):
    return s3(path, **NOBODY) == CONTENT


def inspect(name):
    return json.loads(run("podman", "inspect", name))[0]


def healthy(name):
    """Runs the container's own health check. Without systemd, Podman has no timer for it."""
    return succeeds("podman", "healthcheck", "run", name)


def start(name, *options):
    run("podman", "run", "--detach", "--pull=never", "--name", name, "--publish", f"{ADDRESS}:9000", *options, "minfs")
    until(f"{name} is healthy", lambda: healthy(name), seconds=60)


def stop(name):
    # Docker's limit, after which it kills.
    run("podman", "stop", "--time=10", name)
    assert inspect(name)["State"]["ExitCode"] == 0, inspect(name)["State"]


def account(name):
    """The user and group of the container's first process, as the kernel sees them."""
    status = Path(f"/proc/{inspect(name)['State']['Pid']}/status").read_text()
    fields = {line.split(":")[0]: line.split()[1:] for line in status.splitlines()}
    assert fields["NSpid"][-1] == "1" and fields["Name"] == ["minfs"], fields
    return int(fields["Uid"][1]), int(fields["Gid"][1])


def build(work):
    """Runs the script as a user does: without root, with the range of ids that useradd gives, and here without a network."""
    home = work / "home"
    for file in ["Containerfile", "LICENSE", "scripts/image.sh"]:
        run("install", "-D", ROOT / file, home / file)
    run("install", "-D", "-t", home / "target/release", *(PROGRAMS / name for name in ["minfs", "metaserver", "dataserver"]))
    run("chown", "-R", "nobody:", home)
    (work / "ids").write_text("nobody:200000:65536\n")
    for file in ["/etc/subuid", "/etc/subgid"]:
        run("mount", "--bind", work / "ids", file)
    begun = time.monotonic()
    environment = {"PATH": "/usr/bin:/bin", "HOME": home, "TMPDIR": home, "XDG_RUNTIME_DIR": home}
    archive = Path(run("scripts/image.sh", cwd=home, env=environment, **NOBODY).strip())
    print(f"{archive.name}: {archive.stat().st_size / 2**20:.0f} MiB, made in {time.monotonic() - begun:.0f} s")
    assert not list(home.glob("tmp.*"))
    version = run(PROGRAMS / "minfs", "--version").split()[1]
    with tarfile.open(archive) as files:
        assert json.load(files.extractfile("manifest.json"))[0]["RepoTags"] == [f"minfs:{version}", "minfs:latest"]
    run("podman", "load", "--input", archive)
    for program in ["minfs", "metaserver", "dataserver"]:
        said = run("podman", "run", "--rm", "--pull=never", "--entrypoint", program, f"minfs:{version}", "--version")
        assert said == f"{program} {version}\n"


def both_ways_agree():
    def described(name):
        image = inspect(name)
        image["Config"]["Labels"].pop("org.opencontainers.image.version", None)
        root = Path(run("podman", "image", "mount", name).strip())
        assert (root / "etc/ssl/certs/ca-certificates.crt").read_text().count("-----BEGIN CERTIFICATE-----\n") > 100
        files = sorted(run("find", root, "-mindepth", "1", "-printf", "%P %M %U:%G\n").splitlines())
        return image["Config"], image["Healthcheck"], files

    script, whole = described("minfs"), described("whole")
    assert script == whole, f"\n{script}\n{whole}"


def one_container(work):
    start("bare")
    assert account("bare") == (10001, 10001)
    run("podman", "cp", "bare:/data/credentials", work / "credentials")
    assert (work / "credentials").stat().st_size > 0
    stop("bare")

    minio = ["-e", f"MINIO_ROOT_USER={KEY}", "-e", f"MINIO_ROOT_PASSWORD={SECRET}", "-e", "MINFS_BUCKETS=photos,logs"]
    start("first", *minio, "--volume", "kept:/data")
    put("photos/a")
    put("logs/b")
    assert "SignatureDoesNotMatch" in s3("photos/a", secret="another-secret", code=22)
    run("podman", "exec", "first", "mc", "ready", "local")
    assert run("podman", "exec", "first", "minfs", "cat", "/photos/a") == CONTENT
    stop("first")
    start("second", *minio, "--volume", "kept:/data")
    assert has("photos/a") and has("logs/b")
    put("photos/c")
    run("podman", "kill", "second")
    run("podman", "wait", "second")
    start("third", *minio, "--volume", "kept:/data")
    assert has("photos/c")
    stop("third")

    disks = ["d1", "d2", "d3"]
    run("install", "-d", "-o", "10001", "-g", "10001", *(work / name for name in disks))
    several = [*minio, "-e", "MINFS_DATA=/d1,/d2,/d3", *(f"--volume={work / name}:/{name}" for name in disks)]
    start("several", *several)
    put("photos/a")
    stop("several")
    assert all((work / name / "blocks/id").exists() for name in disks)
    start("several-again", *several)
    assert has("photos/a")
    stop("several-again")

    # Docker neither adds the user to /etc/passwd nor mounts a /tmp.
    run("install", "-d", "-o", "4321", "-g", "4321", work / "own")
    (work / "secret").write_text(f"{SECRET}\n")
    confined = ["--user=4321:4321", "--passwd=false", "--read-only", "--read-only-tmpfs=false", "--cap-drop=ALL"]
    key = ["-e", f"MINFS_ACCESS_KEY={KEY}", "-e", "MINFS_SECRET_KEY_FILE=/secret", "--volume", f"{work}/secret:/secret:ro"]
    start("confined", *confined, *key, "-e", "MINFS_BUCKETS=photos", "--volume", f"{work}/own:/data")
    assert account("confined") == (4321, 4321)
    put("photos/a")
    assert has("photos/a")
    stop("confined")

    # A process that runs and does not serve: this MetaServer waits for its peers.
    settings = ["--volume", f"{ROOT}/config.yaml:/config.yaml:ro"]
    run("podman", "run", "--detach", "--name=idle", *settings, "--entrypoint=metaserver", "minfs", "--data-dir=/data")
    assert "unhealthy" in run("podman", "healthcheck", "run", "idle", code=1)
    run("podman", "rm", "--force", "idle")


class Compose:
    def __init__(self, work, file):
        self.command = ["docker-compose", "--file", work / "compose" / file]
        self.environment = {"PATH": os.environ["PATH"], "HOME": work, "DOCKER_HOST": "unix:///run/podman.sock"}
        for half in [{"MINFS_ACCESS_KEY": KEY}, {"MINFS_SECRET_KEY": SECRET}]:
            assert not succeeds(*self.command, "config", env=self.environment | half), f"{file} has a key of its own"
        self.environment |= {"MINFS_ACCESS_KEY": KEY, "MINFS_SECRET_KEY": SECRET, "MINFS_BUCKETS": "photos"}
        services = json.loads(self("config", "--format=json"))["services"]
        ports = [(port["host_ip"], port["target"]) for service in services.values() for port in service.get("ports", [])]
        assert [port for port in ports if port != ("127.0.0.1", 13000)] == [("127.0.0.1", 9000)], ports

    def __call__(self, *arguments):
        return run(*self.command, *arguments, env=self.environment)

    def containers(self):
        return run("podman", "ps", "--filter=label=com.docker.compose.project", "--format={{.Names}}").split()

    def up(self):
        with subprocess.Popen([*self.command, "--progress=quiet", "up", "--wait"], env=self.environment) as up:

            def ended():
                for name in self.containers():
                    if inspect(name)["State"]["Health"]["Status"] != "healthy":
                        healthy(name)
                return up.poll() is not None

            try:
                until("docker-compose up has ended", ended, seconds=240)
            finally:
                up.kill()
        assert up.returncode == 0

    def down(self):
        names = self.containers()
        self("stop")
        codes = {name: inspect(name)["State"]["ExitCode"] for name in names}
        assert set(codes.values()) == {0}, codes
        self("down")


def compose_files(work):
    shutil.copytree(ROOT / "ops/compose", work / "compose")
    subprocess.Popen(["podman", "system", "service", "--time=0", "unix:///run/podman.sock"], stderr=subprocess.DEVNULL)
    until("Podman listens", Path("/run/podman.sock").exists)
    for file in ["compose.yaml", "cluster.yaml"]:
        compose = Compose(work, file)
        begun = time.monotonic()
        compose.up()
        print(f"{file}: healthy after {time.monotonic() - begun:.0f} s")
        put("photos/a")
        compose.down()
        compose.up()
        assert has("photos/a")
        if file == "cluster.yaml":
            compose("stop", "m1", "ds1")
            put("photos/b")
            assert has("photos/a") and has("photos/b")
        compose.down()


def test(work):
    # Podman keeps a cache there.
    run("mount", "-t", "tmpfs", "none", "/var/lib/containers")
    try:
        build(work)
        both_ways_agree()
        one_container(work)
        compose_files(work)
    except BaseException:
        for name in run("podman", "ps", "--all", "--format={{.Names}}").split():
            print(f"--- {name}")
            subprocess.run(["podman", "logs", "--tail=15", name], check=False)
        raise


sandbox.main("image", prepare, test)
