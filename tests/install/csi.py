"""The chart of the CSI driver under a real kubelet, with the commands of the manual.

    csi.py [cluster] [secured] [standalone]

cluster: PostgreSQL through each crash, snapshots, the ways of the kubelet, and csi-sanity. The others: credentials, and their renewal.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from common import run, succeeds, until
from kubernetes import User, block_of, get, is_ready, on_node, tag_next

CHART, GUIDE = "ops/helm/minfs-csi", "kubernetes-volumes.md"
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
DATA = {"name": "v", "mountPath": "/data"}
# With the image host:local, a pod has this machine's programs.
USR = {"name": "usr", "mountPath": "/usr", "readOnly": True}
SUB_PATHS = [{"name": "v", "mountPath": f"/d{n}", "subPath": f"d{n}", "mountPropagation": "HostToContainer"} for n in range(8)]


def apply(text):
    run("kubectl", "apply", "-f", "-", input=text)


def claim(name, modes="ReadWriteMany", more=""):
    apply(block_of(GUIDE, "kind: PersistentVolumeClaim\n").replace("name: shared", f"name: {name}").replace("ReadWriteMany", modes) + more)


def volume_of(claim):
    return until(f"{claim} is bound", lambda: get("pvc", claim)["spec"].get("volumeName"))


def pod(name, claim, *mounts, waits=True, **container):
    """Its container ends, and is restarted, when it has the file /tmp/end."""
    script = "trap exit TERM; until [ -e /tmp/end ]; do sleep 1; done"
    container = {"name": "c", "image": "busybox:local", "command": ["sh", "-c", script], "volumeMounts": mounts or [DATA]} | container
    volumes = [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}, {"name": "usr", "hostPath": {"path": "/usr"}}]
    apply(json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [container], "volumes": volumes}}))
    if waits:
        until(f"{name} is ready", lambda: is_ready(get("pod", name)))


def inside(name, script):
    """Returns what it prints, with its errors."""
    return run("kubectl", "exec", name, "--", "sh", "-c", f"exec 2>&1; {script}", code=None)


def restarts(name):
    return get("pod", name)["status"]["containerStatuses"][0]["restartCount"]


def restart(name):
    before = restarts(name)
    until("the kubelet answers", lambda: succeeds("kubectl", "exec", name, "--", "touch", "/tmp/end"))
    until(f"{name} has restarted", lambda: restarts(name) > before and is_ready(get("pod", name)))


def delete(name):
    """Returns the seconds that it takes."""
    begun = time.monotonic()
    run("kubectl", "delete", "pod", name, "--timeout=100s")
    return round(time.monotonic() - begun)


def events(name):
    return run("kubectl", "events", "--for", name)


def pids(pattern):
    return [int(pid) for pid in run("pgrep", "-f", pattern, code=None).split()]


def mount_table():
    return {line for line in Path("/proc/1/mountinfo").read_text().splitlines() if "fuse.minfs" in line}


def mounts_of(claim):
    return pids(f"^minfs mount .*/{volume_of(claim)} ")


def ready_pod(component):
    pods = get("pods", "-n", "kube-system", "-l", f"app.kubernetes.io/component={component}")["items"]
    return next(filter(is_ready, pods), None)


@contextmanager
def metaservers_away():
    stopped = pids("^metaserver ")
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)


class Database:
    """PostgreSQL on a volume. It writes all the time, and each row that it has acknowledged must stay."""

    def __init__(self):
        claim("db")
        script = "[ -e /data/db/PG_VERSION ] || initdb -N /data/db; rm -f /data/db/postmaster.pid; exec postgres -D /data/db -k /tmp"
        settings = {"PATH": f"{POSTGRES}:/usr/bin", "PGHOST": "/tmp", "PGDATABASE": "postgres"}
        pod("db", "db", DATA, USR, image="host:local", command=["sh", "-c", script],
            env=[{"name": name, "value": value} for name, value in settings.items()], securityContext={"runAsUser": 1000},
            readinessProbe={"exec": {"command": ["pg_isready"]}, "periodSeconds": 2, "timeoutSeconds": 5})
        inside("db", "psql -c 'create table rows (n int, filler text)'")
        self.acknowledged = set()

    @contextmanager
    def writing(self):
        """Yields the client, which ends at its first error."""
        first = max(self.acknowledged, default=0) + 1000
        statements = f"seq {first} 999999 | sed \"s/.*/insert into rows values (&, repeat('x', 500)) returning n; select pg_sleep(0.05);/\""
        command = ["kubectl", "exec", "db", "--", "sh", "-c", f"{statements} | PGAPPNAME=writer psql -qAt -v ON_ERROR_STOP=1"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as client:
            try:
                self.acknowledged.add(int(client.stdout.readline()))
                yield client
                inside("db", "psql -c \"select pg_terminate_backend(pid) from pg_stat_activity where application_name = 'writer'\"")
                self.acknowledged |= set(map(int, client.communicate(timeout=60)[0].split()))
            finally:
                client.kill()
        stored = set(map(int, inside("db", "psql -At -c 'select n from rows'").split()))
        assert self.acknowledged <= stored, f"lost: {self.acknowledged - stored}"


def crashes(user):
    """The table of the guide, row by row."""
    # The node also sees the mounts that this machine had when the node started.
    inherited = {line for line in mount_table() if "/kubelet/" not in line and "/minfs-csi/" not in line}
    database = Database()
    claim("other")
    holder = "exec 3>>/data/open; flock 3; while echo more >&3 && [ ! -e /tmp/end ]; do sleep 1; done"
    pod("holder", "other", DATA, USR, image="host:local", command=["sh", "-c", f"trap exit TERM; {holder}"])
    pod("reader", "other", DATA | {"readOnly": True, "mountPropagation": "HostToContainer"})
    pod("parts", "other", *SUB_PATHS)
    usual = delete("parts")
    pod("parts", "other", *SUB_PATHS)

    for name, replace in {
        "killed": lambda: os.kill(*pids("^minfs csi node"), signal.SIGKILL),
        "deleted": lambda: run("kubectl", "-n", "kube-system", "delete", "pod", ready_pod("node")["metadata"]["name"]),
        "upgraded": lambda: user.type(f"helm upgrade minfs-csi {CHART} -n kube-system --reuse-values --set image.tag=next --wait"),
    }.items():
        driver, mounts = pids("^minfs csi node"), pids("^minfs mount ")
        with database.writing() as client:
            replace()
            until("a new driver runs", lambda old=driver: pids("^minfs csi node") not in ([], old) and ready_pod("node"))
            pod(name, "other", DATA, USR, image="host:local")
            assert inside(name, "flock -n /data/open true || echo locked") == "locked\n"
            assert client.poll() is None and pids("^minfs mount ") == mounts
        delete(name)
        assert [restarts(it) for it in ("db", "holder", "parts")] == [0, 0, 0]
        print(f"the driver was {name}: no error, no restart, the lock is held")
    assert ready_pod("node")["spec"]["containers"][0]["image"] == "minfs:next"

    with database.writing() as client:
        begun = time.monotonic()
        os.kill(*mounts_of("db"), signal.SIGKILL)
        until("PostgreSQL is back", lambda: restarts("db") > 0 and is_ready(get("pod", "db")))
        print(f"its mount was killed: PostgreSQL is back after {time.monotonic() - begun:.0f} s")
        assert restarts("holder") == 0
    assert os.readlink(f"/proc/{mounts_of('db')[0]}/exe") == "/csi/volumes/minfs", "a new mount has the driver's program"

    with database.writing() as client:
        inside("parts", "echo kept >/d7/file; sync /d7/file")
        (dead,) = mounts_of("other")
        os.kill(dead, signal.SIGKILL)
        until("the holder is back", lambda: restarts("holder") > 0 and is_ready(get("pod", "holder")))
        assert "not connected" in inside("reader", "touch /data/new") and "not connected" in inside("parts", "touch /d0/new")
        restart("reader")
        restart("parts")
        assert "Read-only" in inside("reader", "touch /data/new") and inside("parts", "cat /d7/file; touch /d0/new") == "kept\n"
        assert client.poll() is None
    after = delete("parts")
    print(f"a pod with 8 subPaths ends in {usual} s, and after these crashes in {after} s")
    assert after <= usual + 5

    with database.writing():
        before = restarts("db")
        os.kill(*pids("^minfs csi mounter"), signal.SIGKILL)
        until("PostgreSQL is back", lambda: restarts("db") > before and is_ready(get("pod", "db")), seconds=240)
    print(f"{len(database.acknowledged)} rows were acknowledged, and none is lost")
    run("kubectl", "delete", "pod", "db", "holder", "reader", "--timeout=100s")
    until("no mount is left", lambda: not pids("^minfs mount ") and mount_table() <= inherited)


def snapshots(user):
    claim("shared")
    pod("shared", "shared")
    path = f"/volumes/{volume_of('shared')}"
    assert not (said := inside("shared", "cd /data; echo one >file; mkdir many; cd many; seq 500 | xargs touch")), said
    apply("""---\n{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: first},
        spec: {volumeSnapshotClassName: minfs, source: {persistentVolumeClaimName: shared}}}""")
    user.type("kubectl wait volumesnapshot/first --for jsonpath={.status.readyToUse}=true --timeout 2m")
    assert inside("shared", "cd /data; echo two >file; cat .past/snapshot-*/file") == "one\n"
    claim("clone", more="  dataSource: { kind: PersistentVolumeClaim, name: shared }\n")
    claim("restored", more="  dataSource: { apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: first }\n")
    for name, text in (("clone", "two"), ("restored", "one")):
        pod(name, name)
        assert inside(name, "cat /data/file; ls /data/many | wc -l") == f"{text}\n500\n"
    user.type("""kubectl patch pvc shared -p '{"spec": {"resources": {"requests": {"storage": "20Gi"}}}}'""")
    user.type("kubectl wait pvc/shared --for jsonpath={.status.capacity.storage}=20Gi --timeout 2m")
    assert json.loads(user.shell(f"kubectl exec minfs-meta-0 -- minfs --json quota {path}"))["quota"]["bytes"] == 20 << 30

    user.type("kubectl delete pod shared clone restored\nkubectl delete volumesnapshot/first pvc/shared pvc/clone pvc/restored")
    until("the volume is deleted", lambda: not succeeds("kubectl", "exec", "minfs-meta-0", "--", "minfs", "stat", path))
    user.type(f"kubectl exec minfs-meta-0 -- minfs restore {path}")
    apply(block_of(GUIDE, "kind: PersistentVolume\n").replace("/photos", path).replace("ReadWriteMany", "ReadOnlyMany, ReadWriteMany"))
    apply(block_of(GUIDE, "kind: PersistentVolumeClaim\n").replace(": minfs", ': ""') + "  volumeName: photos\n")
    pod("static", "shared")
    assert inside("static", "cat /data/file; touch /data/new") == "two\n"
    delete("static")


def kubelet(user):
    for name, modes, answer in (("readers", "ReadOnlyMany", "Read-only"), ("both", "ReadOnlyMany, ReadWriteOnce", "done")):
        claim(name, modes)
        pod(name, name)
        assert answer in inside(name, "touch /data/file && echo done")
    delete("readers")

    def edit(option):
        user.type(f"""kubectl patch pv {volume_of("both")} -p '{{"spec": {{"mountOptions": ["{option}"]}}}}'""")

    edit("noexec")
    pod("edited", "both")
    assert ["noexec" in inside(name, "grep /data /proc/mounts") for name in ("both", "edited")] == [False, True]
    edit("hard")
    os.kill(int(Path("/run/kubelet.pid").read_text()), signal.SIGKILL)
    pod("wrong", "both", waits=False)
    until("the event names the option", lambda: 'no mount option "hard"' in events("pod/wrong"))
    restart("both")
    edit("noatime")
    until("the corrected option lets the pod start", lambda: is_ready(get("pod", "wrong")), seconds=150)
    run("kubectl", "delete", "pod", "both", "edited", "wrong")

    claim("quiet")
    pod("idle", "quiet")
    pod("parts", "quiet", *SUB_PATHS)
    with metaservers_away():
        claim("waits")
        until("the claim says why it waits", lambda: "MetaServer" in events("pvc/waits"), seconds=30)
        seconds = [delete("parts"), delete("idle")]
    print(f"without MetaServers, a pod with 8 subPaths ends in {seconds[0]} s, and one without in {seconds[1]} s")
    assert max(seconds) <= 30 and "DeadlineExceeded" not in events("pvc/waits")
    volume_of("waits")


def sanity():
    # The driver sees only the directories of pods, and the kubelet removes those of no pod.
    home = Path("/var/lib/kubelet/pods") / ready_pod("controller")["metadata"]["uid"]
    said = run("csi-sanity", "--csi.endpoint=unix:///var/lib/kubelet/plugins/csi.minfs/csi.sock", "--ginkgo.no-color",
               f"--csi.controllerendpoint=unix://{home}/volumes/kubernetes.io~empty-dir/socket/csi.sock", "--csi.testvolumesize=1000000000",
               f"--csi.mountdir={home}/mount", f"--csi.stagingdir={home}/staging", limit=900)
    print("csi-sanity:", re.search(r"\d+ Passed.*", said)[0])


def cluster(user):
    user.type(f"helm lint --strict {CHART}\nkubectl apply -k {Path.home()}/.cache/minfs/csi/crd\nkubectl wait crd --all --for condition=established")
    log = (user.home / "snapshots.log").open("w")
    subprocess.Popen(["snapshot-controller", f"--kubeconfig={os.environ['KUBECONFIG']}"], stdout=log, stderr=log)
    user.type("helm install minfs ops/helm/minfs --set 'mode=cluster,tls=off,trustedNetworks={10.244.0.0/16,10.77.0.1}' --wait")
    user.type(block_of(GUIDE, "--namespace kube-system\n").strip() + " --set snapshotClass.name=minfs --wait")
    user.refused(f"helm upgrade minfs-csi {CHART} -n kube-system --set root=/other", "cannot change")
    crashes(user)
    snapshots(user)
    kubelet(user)
    sanity()
    assert "forbidden" not in user.shell("kubectl -n kube-system logs deployment/minfs-csi-controller --all-containers")


def with_tokens(user, settings=""):
    """A running mount goes on when the node's token is replaced, as the guide says it."""
    user.type(block_of(GUIDE, "user add csi-node"))
    user.type(block_of(GUIDE, "credentials=token\n").strip() + f" {settings} --wait")
    claim("secured")
    pod("secured", "secured")
    assert inside("secured", "head -c 300000 /dev/urandom >/data/file && sync /data/file") == ""
    (token,) = Path("/run/minfs-csi").glob("*/mount-*/token")
    (key,), old = [it["keys"] for it in json.loads(user.shell("minfs --json user list"))["users"] if it["name"] == "csi-node"][0], token.read_text()
    secret = "kubectl -n kube-system create secret generic minfs-csi-node --from-file security/ca.pem --from-file token=new.token"
    user.type(f"minfs user token csi-node --to new.token\n{secret} --dry-run=client -o yaml | kubectl apply -f -")
    until("the mount has a new token", lambda: token.read_text() != old)
    user.type(f"minfs user key csi-node --delete {key['id']}")
    until("the pod writes with it", lambda: inside("secured", "cp /data/file /data/copy && sync /data/copy") == "")
    delete("secured")


def secured(user):
    user.manual("minfs security init")
    user.manual("tls=required")
    user.env |= {"MINFS_SERVER": "minfs-meta.default.svc.cluster.local:9090", "MINFS_SECURITY_DIR": "security/admin"}
    with_tokens(user)


def standalone(user):
    host = "minfs.default.svc.cluster.local"
    user.type(f"helm install minfs ops/helm/minfs --set 'standalone.network={{{host}}}' --wait")
    until("DNS knows it", lambda: succeeds("getent", "hosts", host))
    user.type("kubectl exec minfs-0 -- minfs user invite admin | minfs connect")
    user.type("mkdir security\ncp .config/minfs/profiles/default.d/ca.pem security")
    with_tokens(user, f"--set server={host}:9443")


PARTS = {part.__name__: part for part in (cluster, secured, standalone)}


def test(work):
    tag_next()
    for part in sys.argv[1:] or PARTS:
        print(f"--- {part}")
        begun, user = time.monotonic(), User(work / part)
        PARTS[part](user)
        user.type("helm uninstall minfs-csi -n kube-system --wait\nhelm uninstall minfs --wait\nkubectl delete pvc,secrets --all")
        user.type("kubectl -n kube-system delete secret minfs-csi-node minfs-csi-controller --ignore-not-found")
        print(f"--- {part} passed in {time.monotonic() - begun:.0f} s")


if set(sys.argv[1:]) - set(PARTS):
    sys.exit(__doc__)
if not (Path.home() / ".cache/minfs/csi/complete").exists():
    sys.exit("run: scripts/setup.sh csi")
on_node(test)
