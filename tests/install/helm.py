"""The Helm chart under a real kubelet, with the commands of the manual and of its notes.

    helm.py [standalone] [generated] [cluster] [secured] [integrations]
"""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
import tomllib
from contextlib import contextmanager
from pathlib import Path

import kubernetes
from common import ROOT, repeating, run, succeeds, until
from kubernetes import block_of, get, is_ready

CHART = "ops/helm/minfs"
MANUAL = ROOT / "docs/guides/install.md"
# The pods, and the node on which this test runs.
WITHOUT_TLS = "--set 'mode=cluster,tls=off,trustedNetworks={10.244.0.0/16,10.77.0.1}'"
SERVERS = [f"minfs-{component}-{n}" for component in ("meta", "data") for n in range(3)]


def running():
    """The ids of the pods, by their names. No container may have ended by itself."""
    pods = [pod for pod in get("pods")["items"] if "deletionTimestamp" not in pod["metadata"]]
    assert not [it for pod in pods for it in pod["status"].get("containerStatuses", []) if it["restartCount"]]
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in pods}


class User(kubernetes.User):
    """It also stores files with S3, and checks them."""

    def __init__(self, home):
        super().__init__(home)
        self.files = {}

    def follow_notes(self, servers):
        notes = self.shell("helm get notes minfs")
        commands = [command for command in re.findall(r"^  (.*)", notes, re.M) if not (self.files and " mb " in command)]
        printed = self.type("\n".join(commands))
        assert "hello" in printed.splitlines() and all(server in printed for server in servers), printed
        self.files["hello.txt"] = b"hello\n"

    def s3(self, name, content=None):
        env = self.env
        words = ["curl", "-sS", "--fail-with-body", "--max-time", "30", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        words += ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{env['AWS_ACCESS_KEY_ID']}:{env['AWS_SECRET_ACCESS_KEY']}"]
        # A forwarded port ends with its pod, and a service does not.
        words += ["--connect-to", "localhost:9000:minfs.default.svc.cluster.local:9000"]
        words += ["--cacert", env["AWS_CA_BUNDLE"]] if "AWS_CA_BUNDLE" in env else []
        words += ["-X", "PUT", "--data-binary", "@-"] if content else []
        url = f"{env['AWS_ENDPOINT_URL']}/first/{name}"
        done = subprocess.run([*words, url], input=content or b"", capture_output=True, cwd=self.home, env=env, check=False)
        assert done.returncode == 0, f"{'PUT' if content else 'GET'} {url}: {done.stderr} {done.stdout[:500]}"
        return done.stdout

    def put(self):
        # Too large to be kept by the MetaServers.
        name, content = f"file{len(self.files)}", os.urandom(300_000)
        self.s3(name, content)
        self.files[name] = content
        return name

    def check_files(self, names=None):
        for name in names or self.files:
            assert self.s3(name) == self.files[name], f"{name} has changed"

    def settle(self):
        for workload in self.shell("kubectl get statefulsets,deployments -o name").split():
            self.shell(f"kubectl rollout status {workload}")

    @contextmanager
    def rolling(self, *replaced):
        """The pods of these components are replaced, one at a time. No request fails, although curl repeats none."""
        before, first, slowest = running(), len(self.files), [0]

        def work():
            begun = time.monotonic()
            self.check_files([self.put(), f"file{first}"])
            slowest[0] = max(slowest[0], time.monotonic() - begun)
            ready = [pod["metadata"]["name"] for pod in get("pods")["items"] if is_ready(pod)]
            for component in ("meta", "data"):
                assert sum(component in name for name in ready) >= 2, f"only these are ready: {ready}"

        with repeating(work, pause=0.3):
            yield
            self.settle()
        after = running()
        for name, uid in before.items():
            assert (after.get(name) != uid) == (name.split("-")[1] in replaced), f"{name}: only {replaced} should be new"
        self.check_files()
        print(f"{len(self.files) - first} files were put meanwhile; a put and two gets took up to {slowest[0]:.1f} s")

    def buckets(self):
        return self.type("kubectl port-forward service/minfs 9000\naws s3 ls").split()[2::3]

    def uninstall(self):
        running()
        self.type("helm uninstall minfs --wait")
        self.shell("kubectl delete secret minfs-ca --ignore-not-found")
        kinds = "pods,statefulsets,deployments,services,configmaps,secrets,poddisruptionbudgets,networkpolicies"
        until("all is gone", lambda: not self.shell(f"kubectl get {kinds} -l app.kubernetes.io/name=minfs -o name"))


def values(user):
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    chart = (ROOT / CHART / "Chart.yaml").read_text()
    assert f'\nversion: {version}\nappVersion: "{version}"\n' in chart, f"Chart.yaml must have the version {version}"
    assert f'image: "minfs:{version}"' in user.shell(f"helm template minfs {CHART}")
    for options, is_on in [("", False), ("--set console.enabled=true", True)]:
        objects = user.shell(f"helm template minfs {CHART} {options}")
        assert ("--console=off" not in objects) == ("13000" in objects) == is_on, objects
    others = (
        "image.pullSecrets={pull},storageClass=fast,nodeSelector.disk=ssd,tolerations[0].operator=Exists,s3.domains={s3.example},"
        "s3.serviceType=NodePort,spread.required=false,metaservers.replicas=5,dataservers.args={--scrub-rate=0},"
        "encryption.existingSecret=disks,encryption.encryptedVolumes=true,s3.allowSseC=true,"
        "metaservers.env[0].name=AWS_REGION,metaservers.env[0].value=here"
    )
    opened = "standalone.network={minfs.default.svc},s3.certificateSecret=public"
    for mode in ("mode=standalone", "standalone.disks=3", opened, "mode=cluster", "mode=cluster,tls=required,s3.certificateSecret=public", "mode=cluster,tls=required"):
        for settings in (mode, f"{mode},{others}"):
            user.shell(f"helm lint --strict {CHART} --set '{settings}'")
            check = "kubectl apply --dry-run=server --warnings-as-errors -f -"
            user.shell(f"helm template minfs {CHART} --set '{settings}' | {check}")
    for settings, why in {
        "mode=clustre": "'standalone', 'cluster'",
        "replicas=3": "'replicas' not allowed",
        "metaservers.replicas=4": "/metaservers/replicas",
        "dataservers.storage=10GB": "/dataservers/storage",
        "s3.buckets={Photos}": "/s3/buckets/0",
        "tls=required": "need mode=cluster",
        "mode=cluster,tls=off,signOn.providers.a=b": "signOn needs tls",
        "mode=cluster,tls=off": "needs trustedNetworks",
        "mode=cluster,metaservers.config.security.tls=required": "security.tls is set by the chart",
    }.items():
        user.refused(f"helm install minfs {CHART} --set '{settings}'", why)
    user.refused(f"helm install min.fs {CHART}", "the name of the release")


def standalone(user):
    user.manual(f"{CHART} --wait")
    user.follow_notes(["meta-9090"])
    user.put()
    user.refused(f"helm upgrade minfs {CHART} --set mode=cluster", "mode cannot change")
    user.type(f"helm upgrade minfs {CHART} --set 's3.buckets={{photos,logs}}' --wait")
    assert user.buckets() == ["first", "logs", "photos"]
    user.check_files()

    user.uninstall()
    user.type("kubectl create secret generic mine --from-literal accessKey=anna --from-literal secretKey=a-long-secret")
    user.type(f"helm install minfs {CHART} --set s3.existingSecret=mine --wait")
    user.follow_notes(["meta-9090"])
    assert user.env["AWS_ACCESS_KEY_ID"] == "anna" and not succeeds("kubectl", "get", "secrets/minfs-key")
    user.check_files()


def evict(pod):
    """Returns whether the disruption budget allows it."""
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    return succeeds("kubectl", "create", "--raw", f"/api/v1/namespaces/default/pods/{pod}/eviction", "-f", "-", input=eviction.encode())


def generated(user):
    user.manual("mode=cluster --wait")
    user.follow_notes(SERVERS)
    assert not [path for name in SERVERS for path in files_of(name).parent.rglob("ca.key")]
    user.manual("issue user admin")
    user.manual("user add anna")
    user.refused("minfs --server localhost:9090 --timeout 5s ls /first", "only encrypted connections")
    user.refused(f"helm upgrade minfs {CHART} --reuse-values --set tls=required", "add --set tls=generated")
    authority = get("secrets/minfs-ca")["data"]
    with user.rolling("meta", "data", "s3"):
        user.type(f"helm upgrade minfs {CHART} --reuse-values --set image.tag=next --wait")
    user.type(f"helm uninstall minfs --wait\nhelm install minfs {CHART} --set mode=cluster --wait")
    assert get("secrets/minfs-ca")["data"] == authority


def cluster(user):
    user.type(f"helm install minfs {CHART} {WITHOUT_TLS} --wait")
    user.follow_notes(SERVERS)
    user.refused(f"helm upgrade minfs {CHART} --reset-values --set mode=cluster", "add --set tls=off")
    user.refused(f"helm upgrade minfs {CHART} --reset-values", "mode cannot change")
    user.refused(f"helm upgrade minfs {CHART} --reuse-values --set metaservers.replicas=5", "has 3 members")
    user.refused(f"helm upgrade minfs {CHART} --reuse-values --set tls=required", "tls=optional first")

    with user.rolling("meta", "data", "s3"):
        user.type(f"helm upgrade minfs {CHART} --reuse-values --set 'image.tag=next,s3.buckets={{photos}}' --wait")
    assert user.buckets() == ["first", "photos"]
    with user.rolling("meta"):
        user.manual("history.keep=30d")
    check = "metaserver --config /etc/minfs/config/config.yaml --node-id minfs-meta-0 --check-config"
    assert re.search(r"keep\W+30d", user.type(f"kubectl exec minfs-meta-0 -- {check}"))
    user.type("kubectl exec minfs-meta-0 -- minfs fsck")

    for component in ("meta", "data", "s3"):
        first, second, *_ = [name for name in running() if component in name]
        assert evict(first) and not evict(second), f"the budget of {component}"
    user.check_files([user.put()])

    user.settle()
    user.type(f"helm upgrade minfs {CHART} --reuse-values --set spread.required=true,dataservers.replicas=4")
    until("the DataServer without a node of its own waits", lambda: "didn't match pod anti-affinity" in json.dumps(get("pods")))

    # All servers stop, and come back at other addresses. Then the cluster is secured.
    user.uninstall()
    user.type(f"helm install minfs {CHART} {WITHOUT_TLS} --wait")
    user.follow_notes(SERVERS)
    user.check_files()
    user.manual("minfs security init")
    with user.rolling("meta", "data", "s3"):
        user.type(f"helm upgrade minfs {CHART} --reuse-values --set tls=optional --wait")
    user.follow_notes(SERVERS)
    with user.rolling("meta", "data", "s3"):
        user.type(f"helm upgrade minfs {CHART} --reuse-values --set tls=required --wait")
    user.type("kubectl port-forward minfs-meta-0 9090")
    user.refused("minfs --server localhost:9090 ls /first", "only encrypted connections")


def files_of(server):
    """The directory with the certificate of a server, as its process sees it."""
    (pid,) = run("pgrep", "-f", f"id={server} ").split()
    return Path(f"/proc/{pid}/root/etc/minfs/security")


def secured(user):
    security = user.home / "security"
    user.manual("minfs security init")
    user.manual("tls=required")
    user.follow_notes(SERVERS)
    for name in SERVERS:
        keys = {path.read_bytes() for path in files_of(name).parent.rglob("node.key")}
        assert keys == {(security / name / "node.key").read_bytes()}, name
    user.manual("user add anna")
    user.type("minfs --server localhost:9090 --security-dir security/admin user grant anna read /first")
    user.type("minfs security issue user anna")
    as_anna = "minfs --server minfs-meta.default.svc.cluster.local:9090 --security-dir anna --timeout 5s ls /first"
    # A copy gets no revocation list, so it is the server that refuses.
    shutil.copytree(security / "anna", user.home / "anna")
    assert "hello.txt" in user.type(as_anna)
    user.refused("minfs --server localhost:9090 --timeout 5s ls /first", "only encrypted connections")

    with user.rolling():
        user.type("minfs security revoke user anna\nminfs security issue dataserver minfs-data-0\nminfs security issue metaserver minfs-meta-2")
        user.type(re.search(r"^for dir .*?^done$", MANUAL.read_text(), re.M | re.S)[0])
        for name in SERVERS:
            for file in ("crl.pem", "node.pem", "node.key"):
                own, wanted = files_of(name) / file, (security / name / file).read_bytes()
                until(f"{name} has the new {file}", lambda own=own, wanted=wanted: own.exists() and own.read_bytes() == wanted)
    user.type("kubectl exec minfs-meta-0 -- minfs cluster")
    # Each try must fail. If the alert of TLS comes before the request is sent, the message names only a broken pipe.
    until("the cause is named", lambda: "CertificateRevoked" in user.shell(f"! {as_anna} 2>&1"))


def integrations(user):
    """Users from the values, a pod's token for the AWS CLI and boto3, a webhook, and the console."""
    (user.home / "setup.yaml").write_text(block_of("apply.md", "secrets:"))
    sign_on = block_of("single-sign-on.md", "signOn:")
    (user.home / "sign-on.yaml").write_text(sign_on)
    receiver = socket.create_server(("10.77.0.1", 8080), reuse_port=True)
    receiver.settimeout(60)
    more = {"webhooks": {"targets": {"hook": {"url": "http://10.77.0.1:8080", "buckets": ["*"]}}}, "console": {"enabled": True}}
    more["setup"] = {"buckets": {"photos": {"quota": 10**9, "notifications": [{"target": "hook"}]}}}
    (user.home / "more.yaml").write_text(json.dumps(more))
    user.type("kubectl create secret generic anna --from-literal secret=0123456789abcdef0123456789abcdef")
    user.type("kubectl create serviceaccount thumbnailer\nkubectl create token thumbnailer --audience minfs >token")
    user.manual("minfs security init")
    user.env |= {"AWS_WEB_IDENTITY_TOKEN_FILE": "token", "AWS_ROLE_ARN": "arn:aws:iam::000000000000:role/thumbnailer"}
    user.env |= {"AWS_REGION": "us-east-1", "AWS_CA_BUNDLE": "security/ca.pem"}
    for settings, scheme in [("mode=cluster,tls=required", "https"), ("mode=standalone", "http")]:
        user.type(f"helm install minfs {CHART} -f setup.yaml -f sign-on.yaml -f more.yaml --set {settings} --wait")
        user.type("kubectl port-forward service/minfs 9000\nkubectl port-forward service/minfs-console 13000")
        user.env["AWS_ENDPOINT_URL"] = f"{scheme}://localhost:9000"
        user.type(f"rm -rf .aws\necho hello | aws s3 cp - s3://photos/{scheme}")
        with receiver.accept()[0] as connection:
            said = b""
            while b"sequencer" not in said:
                said += connection.recv(1 << 16)
        assert f'"key":"{scheme}"'.encode() in said, said
        get = f"import boto3; print(boto3.client('s3').get_object(Bucket='photos', Key='{scheme}')['Body'].read())"
        assert "hello" in user.type(f'PYTHONPATH={Path.home()}/.cache/minfs/s3 {sys.executable} -c "{get}"')
        assert "hello" in user.type(f"AWS_ACCESS_KEY_ID=ANNA1 AWS_SECRET_ACCESS_KEY=0123456789abcdef0123456789abcdef aws s3 cp s3://photos/{scheme} -")
        user.refused("aws s3 mb s3://other", "AccessDenied")
        assert "Sign in" in user.type(f"curl -sSf --cacert security/ca.pem {scheme}://localhost:13000/login")
        if scheme == "https":
            user.uninstall()
            receiver.close()
            receiver = socket.create_server(("10.77.0.1", 8080), reuse_port=True)


PARTS = {part.__name__: part for part in (standalone, generated, cluster, secured, integrations)}


def test(work):
    kubernetes.tag_next()
    run("kubectl", "label", "namespace", "default", *(f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")))
    values(User(work / "values"))
    for part in sys.argv[1:] or PARTS:
        print(f"--- {part}")
        begun, user = time.monotonic(), User(work / part)
        PARTS[part](user)
        user.uninstall()
        user.shell("kubectl delete persistentvolumeclaims,secrets --all")
        user.end_forwards()
        print(f"--- {part} passed in {time.monotonic() - begun:.0f} s")


if set(sys.argv[1:]) - set(PARTS):
    sys.exit(__doc__)
kubernetes.on_node(test)
