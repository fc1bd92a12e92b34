"""The chart of the CSI driver in a real API server, with the real sidecars, for an open and a secured cluster; and csi-sanity.

The commands of the chart run as plain processes, with the rights of its service account. This file stands in for the kubelet.
"""

import base64
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from common import PROGRAMS, ROOT, need, run, until
from helm import User, yaml_of
from helm_kubernetes import Kubernetes

sys.path.append(str(ROOT / "tests/integrations"))
import driver  # noqa: E402
from driver import Container, servers  # noqa: E402

CHART, GUIDE = "ops/helm/minfs-csi", "kubernetes-volumes.md"


class Release:
    def __init__(self, user):
        self.user, self.kubernetes, self.sidecars = user, user.kubernetes, []
        self.controller, self.node = self.start("deployments", driver.Controller), self.start("daemonsets", driver.Node)
        config = json.loads(self.kubernetes.config.read_text())
        config["users"][0]["user"]["token"] = self.kubernetes.token_of("minfs-csi-controller", "kube-system")
        (user.home / "sidecars").write_text(json.dumps(config))
        for container in self.pod("deployments")["containers"][1:]:
            words = [word.replace("/csi/csi.sock", str(self.controller.socket)) for word in container["args"]]
            self.sidecars.append([container["name"], *words, f"--kubeconfig={user.home / 'sidecars'}"])
        self.running = []
        self.keep_sidecars()

    def keep_sidecars(self):
        """They end when the driver does."""
        for process in self.running:
            process.kill()
        with open(self.kubernetes.work / "sidecars.log", "a") as log:
            self.running = [subprocess.Popen(words, stdout=log, stderr=log) for words in self.sidecars]

    def pod(self, kind):
        (workload,) = self.kubernetes.api("GET", f"/apis/apps/v1/namespaces/kube-system/{kind}")["items"]
        return workload["spec"]["template"]["spec"]

    def start(self, kind, make):
        pod, secret = self.pod(kind), servers.local_tree({})
        for name in (volume["secret"]["secretName"] for volume in pod["volumes"] if "secret" in volume):
            for key, value in self.kubernetes.api("GET", f"/api/v1/namespaces/kube-system/secrets/{name}")["data"].items():
                (secret / key).write_bytes(base64.b64decode(value))
        container = pod["containers"][0]
        environment = {it["name"]: it["value"].replace("/etc/minfs/security", str(secret)) for it in container["env"] if "value" in it}
        return make(*[word for word in container["args"] if not re.match("--endpoint|--node-id", word)], environment=environment)

    def apply(self, text):
        run("kubectl", "apply", "-f", "-", input=text, env=self.user.env)

    def claim(self, name, source=""):
        self.apply(yaml_of(GUIDE, "kind: PersistentVolumeClaim\n").replace("name: shared", f"name: {name}") + source)

    def volume(self, claim):
        name = until(f"{claim} is bound", lambda: self.kubernetes.get(f"persistentvolumeclaims/{claim}")["spec"].get("volumeName"))
        return self.kubernetes.api("GET", f"/api/v1/persistentvolumes/{name}")["spec"]["csi"]

    def start_pod(self, claim):
        volume = self.volume(claim)
        context = " ".join(f'volume_context {{ key: "{key}" value: "{value}" }}' for key, value in volume.get("volumeAttributes", {}).items())
        return Container(self.node.publish(volume["volumeHandle"], claim, more=context))


def story(user, site):
    release, kubernetes = Release(user), user.kubernetes
    release.claim("shared")
    pod, path = release.start_pod("shared"), "/volumes/" + release.volume("shared")["volumeHandle"]
    assert not (said := pod.run("echo one >file; mkdir many; seq -f many/%g 5000 | xargs touch")), said[:500]
    release.apply("""---\n{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: first},
        spec: {volumeSnapshotClassName: minfs, source: {persistentVolumeClaimName: shared}}}""")
    user.type("kubectl wait volumesnapshot/first --for jsonpath={.status.readyToUse}=true --timeout 2m")
    assert pod.run("echo two >file; cat .past/snapshot-*/file") == "one\n"

    release.claim("clone", "  dataSource: { kind: PersistentVolumeClaim, name: shared }\n")
    until("the copy runs", lambda: site.attempt("ls", "/volumes/.new").stdout)
    release.controller.kill()
    release.controller.start()
    release.keep_sidecars()
    release.claim("restored", "  dataSource: { apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: first }\n")
    pods = {name: release.start_pod(name) for name in ("clone", "restored")}
    assert [it.run("cat file; ls many | wc -l") for it in pods.values()] == ["two\n5000\n", "one\n5000\n"]

    user.type("""kubectl patch pvc shared -p '{"spec": {"resources": {"requests": {"storage": "20Gi"}}}}'""")
    user.type("kubectl wait pvc/shared --for jsonpath={.status.capacity.storage}=20Gi --timeout 2m")
    assert site.json("quota", path)["quota"]["bytes"] == 20 << 30

    release.node.kill()
    release.node.start()
    until("the pod has its volume again", lambda: pod.run("cat file") == "two\n")
    for name, it in (pods | {"shared": pod}).items():
        it.end()
        release.node.unpublish(release.volume(name)["volumeHandle"], name)
        release.node.unstage(release.volume(name)["volumeHandle"])
    user.type("kubectl delete volumesnapshot,pvc --all --timeout 2m")
    until("the volumes are deleted", lambda: not kubernetes.api("GET", "/api/v1/persistentvolumes")["items"])
    assert site.minfs("ls", "/volumes").split() == [b".new", b".snapshots"] and site.json("snapshot", "list")["snapshots"] == []

    site.minfs("restore", path)
    release.apply(yaml_of(GUIDE, "kind: PersistentVolume\n").replace("/photos", path))
    release.apply(yaml_of(GUIDE, "kind: PersistentVolumeClaim\n").replace(": minfs", ': ""') + "  volumeName: photos\n")
    assert release.start_pod("shared").run("cat file") == "two\n"
    user.type("kubectl delete pvc,pv --all --timeout 2m")

    where = [f"--csi.{name}dir={release.node.kubelet}/{name}" for name in ("mount", "staging")]
    said = run("csi-sanity", f"--csi.endpoint=unix://{release.node.socket}", f"--csi.controllerendpoint=unix://{release.controller.socket}",
               *where, "--csi.testvolumesize=1000000000", "--ginkgo.no-color", limit=900)
    print("csi-sanity:", re.search(r"\d+ Passed.*", said)[0])
    assert "forbidden" not in (kubernetes.work / "sidecars.log").read_text()
    for process in release.running:
        process.kill()
    user.type("helm uninstall minfs-csi --namespace kube-system")


def inside(work):
    kubernetes = Kubernetes(work)
    user = User(kubernetes, work / "user")
    shutil.copytree(ROOT / CHART, user.home / CHART)
    user.type(f"helm lint --strict {CHART}\nkubectl apply -k {Path.home()}/.cache/minfs/csi/crd\nkubectl wait crd --all --for condition=established")
    with open(work / "snapshots.log", "w") as log:
        subprocess.Popen(["snapshot-controller", f"--kubeconfig={kubernetes.config}"], stdout=log, stderr=log)
    blocks = (ROOT / "docs/guides" / GUIDE).read_text().split("```")[1::2]
    (for_open, for_secured) = [block.strip() for block in blocks if "helm install" in block]

    site = servers.Standalone()
    user.type(f"{for_open} --set snapshotClass.name=minfs,server={site.options[1]}")
    user.refused(f"helm upgrade minfs-csi {CHART} -n kube-system --set root=/other", "cannot change")
    story(user, site)

    site = servers.Cluster()
    user.env |= {"MINFS_SERVER": site.addresses, "MINFS_SECURITY_DIR": str(site.dir / "security/admin")}
    (user.home / "security").symlink_to(site.dir / "security")
    user.type(yaml_of(GUIDE, "user add csi-node"))
    addresses = site.addresses.replace(",", "\\,")
    user.type(f"{for_secured} --set 'snapshotClass.name=minfs,server={addresses}'")
    story(user, site)


def main():
    if os.getpid() == 1:
        try:
            return inside(Path(sys.argv[1]))
        except BaseException:
            for log in (Path(sys.argv[1]) / "sidecars.log", servers.WORK / "servers.log"):
                print(f"\n--- {log.name}", *(log.read_text().splitlines()[-15:] if log.exists() else []), sep="\n")
            raise
    need("Run: scripts/setup.sh helm csi", "helm", "kube-apiserver", "etcd", "csi-sanity", "csi-provisioner", PROGRAMS / "minfs")
    with tempfile.TemporaryDirectory(prefix="minfs-csi-") as work:
        alone = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        sys.exit(subprocess.call([*alone, sys.executable, __file__, work]))


main()
