"""The Debian package in clean roots, each booted with its own systemd.

MINFS_OLD_PACKAGE names the package of the last release, to upgrade from. Without it, the same files get a lower version."""

import os
import secrets
import shutil
import time

import sandbox
from common import PROGRAMS, ROOT, run
from machine import Machine

HOSTS = {name: f"10.32.0.{number}" for number, name in enumerate(["one", "h1", "h2", "h3", "g1a", "g1b", "g1c", "g3a", "g3b", "g3c"], 1)}
CONTENT = secrets.token_hex(3_000_000)
CURL = "curl -sS --fail-with-body --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
UNITS = "'metaserver*' 'dataserver*' 'minfs-*'"


def prepare(work):
    sandbox.debian()
    shared = work / "shared"
    environment = {"PATH": os.environ["PATH"], "MINFS_BIN_DIR": PROGRAMS}
    begun = time.monotonic()
    run(ROOT / "scripts/package.sh", "--quick", shared, env=environment)
    [package] = shared.iterdir()
    print(f"{package.name}: {package.stat().st_size / 2**20:.0f} MiB, made in {time.monotonic() - begun:.0f} s")
    package.rename(shared / "new.deb")
    run("dpkg-deb", "--raw-extract", shared / "new.deb", work / "lower")
    run("sed", "-i", "/^Version:/s/$/~lower/", work / "lower/DEBIAN/control")
    run("dpkg-deb", "-Znone", "--build", work / "lower", shared / "lower.deb")
    shutil.copy(os.environ.get("MINFS_OLD_PACKAGE", shared / "lower.deb"), shared / "old.deb")
    (shared / "file").write_text(CONTENT)
    run("chmod", "-R", "a+rX", shared)


class Host(Machine):
    def __init__(self, work, name):
        binds = []
        for disk in ["disk1", "disk2", "disk3"]:
            (work / name / disk).mkdir(mode=0o755, parents=True)
            binds.append(f"{work / name / disk}:/mnt/{disk}")
        super().__init__(work, name, HOSTS, binds)

    def running(self):
        """The units of MinFS that run, each with its process."""
        listed = self(f"systemctl list-units --plain --no-legend --state=running {UNITS}")
        units = [line.split()[0] for line in listed.splitlines()]
        return {unit.removesuffix(".service"): self(f"systemctl show --value -p MainPID '{unit}'").strip() for unit in units}

    def upgrade(self):
        before = self.running()
        self.install("new")
        after = self.running()
        assert before and before.keys() == after.keys(), (before, after)
        for unit in before:
            assert (before[unit] == after[unit]) == unit.startswith("minfs-mount@"), (unit, before, after)

    def purge(self, *places):
        """Removes the package and then purges it. No file in these places may change or go."""
        self("apt-get remove -y minfs; test -e /etc/minfs/config.yaml; test ! -e /usr/bin/minfs")
        assert not self.running()
        self("! grep minfs /proc/mounts | grep fuse")
        sums = f"find {' '.join(places)} -type f -exec md5sum {{}} + | sort"
        before = self(sums)
        self("apt-get purge -y minfs; id minfs")
        assert before and self(sums) == before
        names = "-name '*minfs*' -o -name '*metaserver*' -o -name '*dataserver*'"
        assert self(f"find /usr /var/log /etc/systemd/system/*.wants {names}; find /etc/minfs -name config.yaml || true") == ""


def as_a_user(host, script):
    """Runs the script beside a `minfs server` of anna's own."""
    host("systemd-run --unit=annas --uid=anna --collect minfs server --data /home/anna/data")
    host.until("curl -fs localhost:12000/ready")
    host(script, user="anna")
    host("systemctl stop annas")


def manuals_and_completions(host):
    for page, word in [("minfs", "put"), ("minfs-put", "REMOTE"), ("metaserver", "--node-id"), ("dataserver", "--advertise")]:
        assert word in host(f"man {page}", user="anna"), page
    for line, wanted in [("minfs sna", "snapshot"), ("metaserver --node", "--node-id"), ("dataserver --adv", "--advertise")]:
        program, word = line.split()
        bash = f"""set +e; . /usr/share/bash-completion/bash_completion; _completion_loader {program}
            COMP_WORDS=({line}) COMP_CWORD=1 COMP_LINE='{line}' COMP_POINT={len(line)}
            "$(complete -p {program} | sed 's/.*-F \\([^ ]*\\).*/\\1/')" {program} {word} {program}; echo "${{COMPREPLY[@]}}" """
        assert wanted in host(bash, user="anna").split(), line
        assert wanted in host(f"fish -c 'complete -C \"{line}\"'", user="anna").split(), line
        zsh = f"autoload compinit; compinit -D; autoload +X $_comps[{program}] && functions $_comps[{program}]"
        assert wanted in host(f"zsh -c '{zsh}'", user="anna"), line


def one_machine(host):
    host.install("old")
    assert not host.running()
    as_a_user(host, "minfs put /shared/file /file")

    # A cluster of one, as docs/guides/deploy.md makes it.
    settings = "raft: { peers: [{ id: one, raft_addr: 'one:10090', grpc_addr: 'one:9090' }] }\netcd: { endpoints: [] }\n"
    settings += "security: { trusted_networks: [127.0.0.0/8, 10.0.0.0/8] }\n"
    host("cat >/etc/minfs/config.yaml", input=settings + "cluster: { default_replication: 1 }\n")
    host("""install -d -o minfs -m 700 /var/lib/minfs/metaserver /var/log/minfs
        systemd-run --unit=first --uid=minfs metaserver --config /etc/minfs/config.yaml --node-id one \
            --data-dir /var/lib/minfs/metaserver --bootstrap""")
    host.until("minfs ls /")
    host("""systemctl stop first
        mkdir /etc/systemd/system/dataserver.service.d
        printf '[Service]\\nEnvironment=METASERVERS=one:9090 MINFS_TRUSTED_NETWORKS=127.0.0.0/8,10.0.0.0/8\\n' >/etc/systemd/system/dataserver.service.d/override.conf
        systemctl enable --now metaserver dataserver""")
    host.until("curl -fs localhost:11001/ready")
    host("minfs put /shared/file /file", user="anna")
    host.upgrade()
    host.until("minfs ready 11001")
    host("minfs get /file copy; cmp copy /shared/file", user="anna")
    host("systemctl stop metaserver dataserver")
    as_a_user(host, "minfs get /file own; cmp own /shared/file")

    assert host("dpkg --verify minfs").split() == ["??5??????", "c", "/etc/minfs/config.yaml"]
    units = [unit.name.replace("@", "@mnt-disk1") for unit in (ROOT / "ops").glob("*.service")]
    assert host(f"systemd-analyze verify {' '.join(units)} 2>&1") == ""
    manuals_and_completions(host)

    secret = secrets.token_hex(16)
    host("umask 077; cat >/etc/minfs/server.env", input=f"MINFS_ACCESS_KEY=anna\nMINFS_SECRET_KEY={secret}\nMINFS_BUCKETS=photos\n")
    host("systemctl enable --now minfs-server")
    host.until("minfs ready")
    host(f"{CURL} --user anna:{secret} -T /shared/file localhost:9000/photos/a", user="anna")
    # Inside its sandbox it can still tell root from other accounts.
    host("minfs cat /photos/a | cmp - /shared/file")
    assert "token" in host("! minfs cat /photos/a 2>&1", user="anna")
    host.purge("/var/lib/minfs", "/home/anna/data", "/etc/minfs/server.env")

    host.install("lower")
    host("systemctl start minfs-server")
    host.upgrade()
    host.until("minfs ready")
    host(f"{CURL} --user anna:{secret} localhost:9000/photos/a | cmp - /shared/file", user="anna")


def cluster(hosts):
    first = hosts[0]
    for host in hosts:
        host.install("lower")
    first(f"minfs init-cluster {' '.join(host.name for host in hosts)} --disk /mnt/disk1 --disk /mnt/disk2", user="anna")
    for host in hosts:
        run("cp", "-r", first.root / "home/anna/minfs-cluster" / host.name, host.root / "root")
        host(f"{host.name}/install.sh")

    def serves():
        for host in hosts:
            host.until("for port in 12090 11001 11002 12000; do minfs ready $port; done")
            assert host.running().keys() >= {"metaserver", "dataserver@mnt-disk1", "dataserver@mnt-disk2", "minfs-s3"}

    serves()
    minfs = "minfs --profile minfs-cluster/admin/profile.yaml"
    first(f"{minfs} mkdir /photos; {minfs} put /shared/file /photos/a", user="anna")
    first("! minfs --server h1:9090 --timeout 3s ls /", user="anna")
    key = ":".join(first(f"{minfs} user key admin", user="anna").split())
    s3 = f"{CURL} --cacert /etc/minfs/ca.pem --user '{key}'"
    hosts[1](f"{s3} -T /shared/file https://h3:9000/photos/b; {s3} https://h1:9000/photos/a | cmp - /shared/file", user="anna")

    first("""cp -r ~anna/minfs-cluster/admin /root/admin
        mkdir /etc/systemd/system/minfs-mount@mnt-data.service.d
        printf '[Service]\\nEnvironment=MINFS_SERVER=h1:9090,h2:9090,h3:9090 MINFS_SECURITY_DIR=/root/admin\\n' \
            >/etc/systemd/system/minfs-mount@mnt-data.service.d/override.conf
        systemctl enable --now minfs-mount@mnt-data
        cmp /mnt/data/photos/a /shared/file; cp /shared/file /mnt/data/photos/c""")

    for host in hosts:
        host.upgrade()
        serves()
    hosts[-1].power_off()
    hosts[-1].boot()
    serves()
    for name in "abc":
        first(f"{minfs} cat /photos/{name} | cmp - /shared/file", user="anna")
    first("cmp /mnt/data/photos/a /shared/file")
    first.purge("/var/lib/minfs", "/mnt/disk1", "/mnt/disk2", "/etc/minfs/security")


def grown(hosts, disks):
    first = hosts[0]
    for host in hosts:
        host.install("lower")
    dirs = [f"/mnt/disk{number}/minfs" for number in range(1, disks + 1)]
    first(f"install -d -o minfs {' '.join(dirs)}; echo MINFS_DATA={','.join(dirs)} >/etc/minfs/server.env")
    first("systemctl enable --now minfs-server")
    first.until("minfs ready")
    first("minfs put -p /shared/file /photos/a; minfs user add anna; minfs user grant anna read /photos")
    keys = [":".join(first(command).split()) for command in ["minfs user key anna", f"sed -n 's/.* = //p' {dirs[0]}/credentials"]]

    token = first("minfs user token anna").strip()
    grow = f"minfs init-cluster --grow {','.join(dirs)} {' '.join(host.name for host in hosts)}"
    if disks == 1:
        first(f"systemctl stop minfs-server; echo 'history: {{ keep: 9d }}' >>{dirs[0]}/config.yaml; chmod 700 /mnt/disk1")
        assert "cannot reach" in first(f"cd /root; ! {grow} 2>&1")
        first(f"chmod 755 /mnt/disk1; /root/minfs-cluster/{first.name}/install.sh; grep 9d /etc/minfs/config.yaml")
    else:
        first(f"cd /root; {grow}")
    for host in hosts[1:]:
        run("cp", "-r", first.root / "root/minfs-cluster" / host.name, host.root / "root")
        host(f"{host.name}/install.sh")
    minfs = "minfs --profile /root/minfs-cluster/admin/profile.yaml"
    first.until("test ! -e /etc/minfs/security/grow")
    first.until(f"{minfs} fsck && {minfs} cluster | grep 'loss of any 1 host'")
    assert len([unit for unit in first.running() if unit.startswith("metaserver")]) == 1
    assert "part of a cluster" in first(f"! minfs server --data {dirs[0]} 2>&1")
    first.power_off()
    for key in keys:
        hosts[1].until(f"{CURL} --cacert /etc/minfs/ca.pem --user '{key}' https://{hosts[2].name}:9000/photos/a | cmp - /shared/file")
    hosts[1]("mkdir only-ca; cp /etc/minfs/ca.pem only-ca")
    hosts[1].until(f"MINFS_TOKEN='{token}' minfs --server {hosts[2].name} --security-dir only-ca cat /photos/a | cmp - /shared/file")
    first.boot()
    first.until("minfs ready 12090")


def test(work):
    run("ip", "link", "add", "switch", "up", "type", "bridge")
    hosts = []
    try:
        hosts.append(Host(work, "one"))
        one_machine(hosts[0])
        hosts.pop().power_off()
        print("one machine: installed, upgraded, purged")
        hosts += [Host(work, name) for name in ["h1", "h2", "h3"]]
        cluster(hosts)
        print("a secured cluster: installed, upgraded, purged")
        for disks in [1, 3]:
            while hosts:
                hosts.pop().power_off()
            hosts += [Host(work, name) for name in HOSTS if name.startswith(f"g{disks}")]
            grown(hosts, disks)
            print(f"a server with {disks} of 3 disks: grown into a cluster")
    except BaseException:
        for host in hosts:
            print(host("journalctl --lines=40 -u 'metaserver*' -u 'dataserver*' -u 'minfs-*' -u annas", code=None))
        raise


sandbox.main("package", prepare, test)
