"""A year in the life of a site, in chapters. The administrator uses only commands of the manual."""

import json
import os
import re
import shutil
from datetime import UTC, datetime

import checks
from clients import content_of
from common import run, succeeds, until
from world import NETWORK, Host

KEYS = "install -o minfs -m 600 /shared/disk.key /shared/backup.key /etc/minfs/"
ENCRYPTED = "--encryption-key-file /etc/minfs/disk.key"
BACKUP = "backup: { to: /srv/backups, with_content: true, every: 1m, keep: 3m, key_file: /etc/minfs/backup.key }"
BACKUP_KEY = "--key-file /etc/minfs/backup.key"
WEBHOOKS = "MINFS_WEBHOOKS=/etc/minfs/webhooks.yaml"


def quiet(chapter):
    """No request may fail in this chapter."""
    chapter.is_quiet = True
    return chapter


@quiet
def begins(site):
    site.hosts.append(m1 := Host(site, "m1", [], "old"))
    m1("systemctl enable --now minfs-server")
    until("it serves", lambda: succeeds(site.program, *site.options, "ls", "/"))
    site.key = tuple(until("it has a key", lambda: m1("sed -n 's/.* = //p' /var/lib/minfs/server/credentials", code=None).split()))
    m1.until("minfs ready")
    s3 = site.s3()
    for bucket in ["work", "site", "shared", "private", "vault"]:
        s3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=bucket == "vault")
    for path, text in {"site/public/index.html": "welcome", "site/draft.html": "no", "shared/menu": "soup", "private/plan": "the first plan"}.items():
        site.minfs("put", "-p", "-", f"/{path}", input=text)
    public = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::site/public/*"}
    s3.put_bucket_policy(Bucket="site", Policy=json.dumps({"Version": "2012-10-17", "Statement": [public]}))
    # Only a wrong clock can make it due.
    rule = {"ID": "old", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 90}}
    s3.put_bucket_lifecycle_configuration(Bucket="work", LifecycleConfiguration={"Rules": [rule]})
    site.minfs("snapshot", "create", "first-day")
    site.minfs("put", "-", "/private/plan", input="the second plan")
    for user, grant in {"anna": "read /shared", "app": "administer /", "legacy": "write /work"}.items():
        site.minfs("user", "add", user)
        site.minfs("user", "grant", user, *grant.split())
    site.annas_key, site.deleted_key, site.key = (tuple(site.minfs("user", "key", user).split()) for user in ["anna", "anna", "app"])
    site.minfs("user", "key", "anna", "--delete", site.deleted_key[0])
    site.minfs("user", "token", "anna", "--to", site.shared / "anna.token")
    shutil.chown(site.shared / "anna.token", "nobody")
    for mount in site.mounts:
        mount.mount()
    for writer in site.writers:
        site.minfs("mkdir", f"/work/{writer.name}")
        writer.start()
    site.wait_for_writes(15)


def is_upgraded(site):
    [m1] = site.hosts
    targets = {"targets": {"index": {"url": site.receiver.url, "buckets": ["work"]}}}
    (site.shared / "webhooks.yaml").write_text(json.dumps(targets))
    m1.install("new")
    m1.until("minfs ready")
    site.upgrade_clients()
    # The other mount keeps the old program, as after `apt-get install`.
    site.remount(site.mounts[1:])
    with site.stopped():
        m1(f"cp /shared/webhooks.yaml /etc/minfs/; echo {WEBHOOKS} >>/etc/minfs/server.env")
    secret = m1("sed -n 's/.*secret.* = //p' /var/lib/minfs/server/credentials").strip()
    last_start = "journalctl _SYSTEMD_INVOCATION_ID=$(systemctl show --value -p InvocationID minfs-server)"
    m1.until(f"{last_start} | grep 'ls -l'")
    journal = m1(last_start)
    assert secret not in journal and "login?" not in journal
    with site.still():
        rule = {"QueueArn": "arn:minio:sqs::index:webhook", "Events": ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"]}
        site.s3().put_bucket_notification_configuration(Bucket="work", NotificationConfiguration={"QueueConfigurations": [rule]})
        site.listed = checks.listing(site)


def gets_more_disks(site):
    [m1] = site.hosts
    for disk in ["a", "b", "c"]:
        m1.plug(disk)
    with site.stopped():
        m1("mv /var/lib/minfs/server /mnt/a/minfs; install -d -o minfs /mnt/b/minfs /mnt/c/minfs")
        m1("echo MINFS_DATA=/mnt/a/minfs,/mnt/b/minfs,/mnt/c/minfs >>/etc/minfs/server.env")
    site.wait_until_it_survives(disks=1)


def is_encrypted(site):
    [m1] = site.hosts
    for key in ["disk.key", "backup.key"]:
        (site.shared / key).write_text(f"{os.urandom(32).hex()}\n")
    m1(f"{KEYS}; chown minfs: /srv/backups")
    with site.stopped():
        for old, new in {"a": "disk1", "b": "disk2", "c": "disk3"}.items():
            m1.plug(new)
            m1(f"minfs encrypt /mnt/{old}/minfs /mnt/{new}/minfs {ENCRYPTED}")
            m1.throw_away(old)
        m1("echo 'MINFS_DATA=/mnt/disk{1...3}/minfs\nMINFS_ENCRYPTION_KEY_FILE=/etc/minfs/disk.key' >>/etc/minfs/server.env")
    # The file is locked until the first start.
    m1(f"echo '{BACKUP}' >>/mnt/disk1/minfs/encrypted/config.yaml")
    with site.stopped():
        pass
    until("encryption is required", lambda: succeeds(site.program, *site.options, "encryption", "require"))
    site.is_encrypted = True
    site.wait_until_it_survives(disks=1)


def opens_to_the_office(site):
    [m1], laptop = site.hosts, Host(site, "laptop", [])
    with site.stopped():
        m1("echo MINFS_NETWORK=m1 >>/etc/minfs/server.env")
    site.minfs("user", "add", "bert")
    site.minfs("user", "grant", "bert", "write", "/office")
    site.minfs("mkdir", "/office")
    site.minfs("user", "invite", "bert", "--to", site.shared / "bert.txt")
    laptop("minfs connect /shared/bert.txt | grep 'minfs:/ ' | sed 's|/mnt/minfs|/media|' >>/etc/fstab; mount /media")
    run("install", "-m", "644", laptop.root / "root/.config/minfs/profiles/default.d/ca.pem", site.shared / "office.pem")
    site.gateway, site.ca = "https://m1:9000", site.shared / "office.pem"
    laptop("cp /usr/bin/ls /media/office/; sync /media")
    with site.stopped():
        pass
    laptop("cp /usr/bin/cat /media/office/; umount /media; for it in ls cat; do minfs cat /office/$it | cmp - /usr/bin/$it; done")
    site.minfs("user", "delete", "bert")
    laptop("minfs ls /office", code=11)
    site.minfs("rm", "-r", "/office")
    laptop.cut_power()


def install_host(host, plan):
    # A MetaServer needs a disk that can be encrypted, too.
    host.plug("meta")
    host("install -d /var/lib/minfs; mount --bind /mnt/meta /var/lib/minfs")
    run("cp", "-r", plan / host.name, host.root / "root")
    host(f"{KEYS}; {host.name}/install.sh")


def admit_old_clients(host):
    host(f"""[ ! -e /etc/minfs/config.yaml ] || sed -i '/^  tls: required/a\\  legacy_networks: ["{NETWORK}"]\\n  legacy_user: legacy' /etc/minfs/config.yaml
        echo 'OPTIONS=--legacy-networks {NETWORK}' >>/etc/minfs/dataserver.env
        systemctl try-restart 'metaserver*' 'dataserver*'""")


def grows(site):
    [m1] = site.hosts
    site.hosts += [Host(site, name, ["disk1", "disk2"]) for name in ["m2", "m3", "m4"]]
    m1(f"minfs init-cluster --grow '/mnt/disk{{1...3}}/minfs' {ENCRYPTED} --disk /mnt/disk1 --disk /mnt/disk2 m1 m2 m3 m4")
    site.plan = site.work / "minfs-cluster"
    run("cp", "-a", m1.root / "root/minfs-cluster", site.plan)
    for host in site.hosts[1:]:
        install_host(host, site.plan)
    site.use_cluster(site.plan / "admin", site.hosts[:3])
    site.remount(site.mounts)
    m1.until("test ! -e /etc/minfs/security/grow")
    for host in site.hosts:
        admit_old_clients(host)
    site.wait_until_it_survives(hosts=1, disks=2)


def wait_for_coding(site):
    begun = site.json("erasure")["progress"] or {}
    goal = 0.8 * (begun.get("coded_bytes", 0) + begun.get("waiting_bytes", 0))
    until("most is coded", lambda: (site.json("erasure").get("progress") or {}).get("coded_bytes", 0) > goal, seconds=300)


@quiet
def codes(site):
    site.minfs("erasure", "4+2", "--yes")
    wait_for_coding(site)
    site.wait_until_it_survives(hosts=1, disks=2)


def loses_a_disk(site):
    host, disk = site.dice.choice(site.hosts[1:]), site.dice.choice(["disk1", "disk2"])
    host.break_disk(disk)
    site.wait_for_writes(10)
    with site.still():
        checks.every_byte_is_there(site)
    host(f"systemctl stop dataserver@mnt-{disk}")
    host.throw_away(disk)
    host.plug(disk)
    host(f"systemctl start dataserver@mnt-{disk}")
    until("the new disk is admitted", lambda: succeeds(site.program, *site.options, "cluster", "--admit", f"{host.name}-{disk}"))
    site.wait_until_it_survives(hosts=1, disks=2)


def loses_a_host(site):
    lost = site.hosts.pop(site.dice.choice([1, 2]))
    lost.cut_power()
    run("ip", "link", "set", lost.name, "down")
    site.old_addresses.remove(f"{lost.name}:11090")
    site.wait_for_writes(10)
    with site.still():
        checks.every_byte_is_there(site, lost.name)
        assert site.tolerance()["hosts"] == 0
    # m4 takes the place of its MetaServer.
    m4 = site.hosts[-1]
    run(site.program, "security", "issue", "--dir", site.plan / "ca", "metaserver", "m4", "--host", "m4")
    run("cp", "-r", site.plan / "ca/m4", m4.root / "etc/minfs/security/")
    (m4.root / "etc/minfs/config.yaml").write_text((lost.root / "etc/minfs/config.yaml").read_text().replace(lost.name, "m4"))
    (m4.root / "etc/minfs/metaserver.env").write_text((lost.root / "etc/minfs/metaserver.env").read_text().replace(lost.name, "m4"))
    m4("chown -R minfs: /etc/minfs/security; systemctl enable --now metaserver")
    until("m4 has replaced it", lambda: succeeds(site.program, *site.options, "node", "replace", lost.name, "m4:9090"))
    for disk in ["disk1", "disk2"]:
        until("it is forgotten", lambda: succeeds(site.program, *site.options, "node", "forget", f"{lost.name}-{disk}"))  # noqa: B023
    site.use_cluster(site.plan / "admin", site.hosts)
    site.wait_until_it_survives(hosts=1, disks=2)


@quiet
def renews_certificates(site):
    for host in site.hosts:
        for own in (host.root / "etc/minfs/security").glob("*/node.pem"):
            role, name = run("openssl", "x509", "-noout", "-ext", "subjectAltName", "-in", own).split("minfs://")[1].split(",")[0].strip().split("/")
            old = own.read_text()
            run(site.program, "security", "issue", "--dir", site.plan / "ca", role, name)
            run("cp", *(site.plan / "ca" / name).glob("node.*"), own.parent)
            assert own.read_text() != old
    run(site.program, "security", "issue", "--dir", site.plan / "ca", "user", "admin")
    # The copy is not atomic, so a command that started during it could read an empty certificate file.
    with site.still():
        run("cp", *(site.plan / "ca/admin").glob("node.*"), site.plan / "admin")
    site.wait_for_writes(10)


def runs_full(site):
    # Other data take most of the space, so that it is over soon.
    others = [host.mnt / disk / "other" for host in site.hosts for disk in host.images if disk != "meta"]
    for path in others:
        run("fallocate", "--length", shutil.disk_usage(path.parent).free - (site.dice.randrange(130, 170) << 20), path)
    (site.work / "large").write_bytes(content_of(site.dice, 16 << 20))
    site.minfs("mkdir", "/large")
    stored = next(count for count in range(200) if not succeeds(site.program, *site.options, "put", site.work / "large", f"/large/{count}"))
    assert stored > 0
    until("the clients notice it", lambda: any(writer.failures for writer in site.writers))
    with site.still():
        # The first MetaServer is full, too. A server would wait for 5 s.
        site.minfs("--timeout", "4s", "ls", "/large")
        checks.every_byte_is_there(site)
        for number in range(stored):
            run("bash", "-c", '"$@" | cmp - "$0"', site.work / "large", site.program, *site.options, "cat", f"/large/{number}")
    site.minfs("rm", "-r", "/large")
    until("the space is back", lambda: succeeds(site.program, *site.options, "put", site.work / "large", "/again"), seconds=300)
    site.minfs("rm", "/again")
    for path in others:
        path.unlink()
    site.wait_until_it_survives(hosts=1, disks=2)


def has_a_wrong_clock(site):
    for days in site.dice.sample([-366, 300, 366], 3):
        leader = until("one leads", lambda: re.search(r" leader +(\w+):", site.minfs("cluster", code=None)))[1]
        [host] = [host for host in site.hosts if host.name == leader]
        host.set_clock(days)
        ended = sum(writer.acknowledged + len(writer.failures) for writer in site.writers) + 60
        until("the clients have tried", lambda: sum(writer.acknowledged + len(writer.failures) for writer in site.writers) > ended, seconds=300)  # noqa: B023
        host.set_clock(0)
        site.wait_for_writes(3)
    site.wait_until_it_survives(hosts=1, disks=2)


def has_a_slow_link(site):
    name = site.dice.choice(site.hosts[1:]).name
    ends = [(["tc"], name), (["tc", "-netns", name], "eth0")]
    for tc, device in ends:
        run(*tc, "qdisc", "add", "dev", device, "root", "tbf", "rate", "2mbit", "burst", "4000", "latency", "100ms")
    site.wait_for_writes(6)
    for tc, device in ends:
        run(*tc, "qdisc", "del", "dev", device, "root")
    site.wait_until_it_survives(hosts=1, disks=2)


def undoes_a_delete(site):
    with site.still():
        for path in ["/work/mount-a", "/site"]:
            site.minfs("rm", "-r", path)
        assert not (site.mounts[1].point / "work/mount-a").exists()
    site.wait_for_writes(3, site.writers[1:])
    for path in ["/work/mount-a", "/site"]:
        site.minfs("restore", path)


def wait_for_follower(host, vault):
    began = datetime.now(UTC)

    def has_caught_up():
        reached = json.loads(host(f"minfs --json backup list {vault}")).get("follower", {}).get("complete_until")
        return reached and datetime.fromisoformat(reached) > began

    until("the follower has caught up", has_caught_up, seconds=300)


@quiet
def gets_a_second_site(site):
    site.far = Host(site, "far", [])
    site.minfs("user", "add", "far")
    site.minfs("user", "grant", "far", "backup", "/")
    site.minfs("user", "invite", "far", "--to", site.shared / "far.txt")
    site.far(f"""{KEYS}; install -d -o minfs -m 700 /var/lib/minfs/follow /srv/vault
        runuser -u minfs -- env HOME=/var/lib/minfs/follow minfs connect </shared/far.txt
        echo 'OPTIONS={BACKUP_KEY}' >/etc/minfs/follow.env; systemctl enable --now minfs-follow""")
    wait_for_follower(site.far, "/srv/vault")


def serve_from_afar_and_copy_back(site):
    """The scheduled backups have survived the fire, so only the newest changes travel back."""
    far, home = site.far, site.hosts[0]
    far("systemctl stop minfs-follow")
    far(f"""echo 'OPTIONS=--restore /srv/vault {BACKUP_KEY} --without-encryption --network far' >>/etc/minfs/server.env
        systemctl start minfs-server""")
    far.until("journalctl -u minfs-server | grep -q 'MinFS is ready'")
    far("""echo 'backup: { key_file: /etc/minfs/backup.key }' >>/var/lib/minfs/server/config.yaml
        echo 'OPTIONS=--network far' >>/etc/minfs/server.env; systemctl restart minfs-server""")
    far.until("test $(journalctl -u minfs-server | grep -c 'MinFS is ready') = 2")
    assert far("minfs cat /private/plan") == "the second plan"
    (site.shared / "back.txt").write_text(far("minfs -q user invite far"))
    home(f"""install -d -o minfs -m 700 /var/lib/minfs/follow
        runuser -u minfs -- env HOME=/var/lib/minfs/follow minfs connect </shared/back.txt
        echo 'LOCATION=/srv/backups\nOPTIONS={BACKUP_KEY}' >/etc/minfs/follow.env; systemctl start minfs-follow""")
    wait_for_follower(home, "/srv/backups")
    content = json.loads(home("minfs --json backup list /srv/backups"))["backups"][-1]["content"]
    assert content["copied_bytes"] < content["bytes"] / 2, content
    far("minfs put - /from-afar", input="written at the second site")
    wait_for_follower(home, "/srv/backups")
    home("systemctl stop minfs-follow")
    far.cut_power()


def burns(site):
    with site.still():
        site.ledger.is_final = False
    wait_for_follower(site.far, "/srv/vault")
    for host in site.hosts:
        host.cut_power()
    for mount in site.mounts:
        mount.unmount()
    for host in site.hosts:
        for disk in list(host.images):
            host.throw_away(disk)
    shutil.rmtree(site.plan)

    site.hosts = [Host(site, name, ["disk1", "disk2"]) for name in ["n1", "n2", "n3"]]
    run(site.program, "init-cluster", "--dir", site.plan, *ENCRYPTED.split(), "--disk", "/mnt/disk1", "--disk", "/mnt/disk2", "n1", "n2", "n3")
    for host in site.hosts:
        install_host(host, site.plan)
        host(f"echo '{BACKUP}' >>/etc/minfs/config.yaml; cp /shared/webhooks.yaml /etc/minfs/; echo {WEBHOOKS} >>/etc/minfs/s3.env")
    for host in site.hosts:
        host("systemctl stop metaserver; find /var/lib/minfs/metaserver -mindepth 1 -delete")
    serve_from_afar_and_copy_back(site)
    restore = f"metaserver restore --config /etc/minfs/config.yaml --node-id n1 --data-dir /var/lib/minfs/metaserver {ENCRYPTED}"
    site.hosts[0](f"runuser -u minfs -- {restore} --yes /srv/backups")
    for host in site.hosts:
        admit_old_clients(host)
        host("systemctl start metaserver; systemctl restart minfs-s3")
    with site.still():
        site.use_cluster(site.plan / "admin", site.hosts)
        site.minfs("--timeout", "2m", "backup", "repair", "--key-file", site.shared / "backup.key", site.backups)
        site.wait_until_it_survives(hosts=1, disks=2)
        site.minfs("fsck", "--deep")
        assert site.minfs("cat", "/from-afar") == "written at the second site"
        site.minfs("rm", "/from-afar")
        # Each client begins anew, and the receiver lists the bucket.
        for writer in site.writers:
            writer.paths = []
        for mount in site.mounts:
            mount.database = None
            mount.mount()
        site.receiver.records.clear()
        site.listed, site.ledger.is_final = checks.listing(site), True


CHAPTERS = [
    begins, is_upgraded, gets_more_disks, is_encrypted, opens_to_the_office, grows, codes, loses_a_disk, loses_a_host,
    renews_certificates, runs_full, has_a_wrong_clock, has_a_slow_link, gets_a_second_site, undoes_a_delete, burns,
]
