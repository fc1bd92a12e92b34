"""Kubernetes for helm.py: its real control plane, and in place of the nodes, plain processes.

It must run in namespaces of its own (network, mounts, processes). Whatever it starts or mounts ends with them.
"""

import base64
import http.client
import itertools
import json
import os
import random
import re
import secrets
import shutil
import socket
import ssl
import subprocess
import threading
import time
import traceback
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

from common import PROGRAMS, run, until

SERVER = "https://127.0.0.1:6443"
# The same for pods.
ISSUER = "https://10.77.0.1:6443"
NODES = 3
NUMBERS = itertools.count(2)


def background(work, *arguments):
    """A failure in the thread ends the test."""

    def guarded():
        try:
            work(*arguments)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    thread = threading.Thread(target=guarded, daemon=True)
    thread.start()
    return thread


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    return any(c["type"] == "Ready" and c["status"] == "True" for c in conditions) and "deletionTimestamp" not in pod["metadata"]


class Kubernetes:
    def __init__(self, work):
        self.work, self.token, self.config = work, secrets.token_hex(16), work / "kubeconfig"
        self.pods, self.slices = {}, []
        # So many seconds DNS is behind.
        self.dns_lag = 0
        run("mount", "-t", "tmpfs", "none", "/run")
        run("ip", "-batch", "-", input="link set lo up\nlink add pods address 02:00:00:00:00:01 type bridge\n"
            "address add 10.77.0.1/16 dev pods\nlink set pods up\n")
        (work / "dns").mkdir()
        self.start_control_plane()
        for node in (f"node{n}" for n in range(NODES)):
            room = {"cpu": "8", "memory": "16Gi", "pods": "100"}
            metadata = {"name": node, "labels": {"kubernetes.io/hostname": node}}
            self.api("POST", "/api/v1/nodes", {"metadata": metadata, "status": {"capacity": room, "allocatable": room}})
        background(self.watch)

    def start_control_plane(self):
        work = self.work

        def start(name, *arguments):
            with open(work / f"{name}.log", "w") as log:
                subprocess.Popen([name, *arguments], stdout=log, stderr=log, cwd=work, env={"PATH": os.environ["PATH"]})

        (work / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "api.key", "-out", "api.pem",
            "-subj", "/CN=api", "-addext", "subjectAltName=IP:127.0.0.1,IP:10.77.0.1",
            "-addext", "basicConstraints=CA:FALSE", cwd=work)
        self.trust = ssl.create_default_context(cafile=work / "api.pem")
        self.config.write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": SERVER, "certificate-authority": str(work / "api.pem")}}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }))
        self.config.chmod(0o600)
        start("etcd", "--data-dir=/run/etcd")
        start("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--authorization-mode=RBAC", "--allow-privileged",
              "--advertise-address=10.77.0.1", "--tls-cert-file=api.pem", "--tls-private-key-file=api.key",
              "--token-auth-file=tokens", "--service-cluster-ip-range=10.96.0.0/24", f"--service-account-issuer={ISSUER}",
              "--service-account-key-file=api.key", "--service-account-signing-key-file=api.key",
              "--disable-admission-plugins=TaintNodesByCondition")

        def answers():
            with suppress(OSError):
                return self.api("GET", "/api/v1/namespaces/default")

        until("the API server answers", answers)
        authority = {"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": (work / "api.pem").read_text()}}
        self.api("POST", "/api/v1/namespaces/default/configmaps", authority)
        common = [f"--kubeconfig={self.config}", "--leader-elect=false", "--secure-port=0"]
        controllers = "statefulset,deployment,replicaset,endpointslice,disruption,garbagecollector,serviceaccount"
        start("kube-controller-manager", *common, f"--controllers={controllers},persistentvolume-binder,pvc-protection,pv-protection")
        start("kube-scheduler", *common)

    def api(self, method, path, body=None):
        """Returns None if there is no such object."""
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        request = urllib.request.Request(SERVER + path, body and json.dumps(body).encode(), headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=60, context=self.trust) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise
            return None

    def token_of(self, account, namespace="default"):
        return self.api("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token", {"spec": {}})["status"]["token"]

    def get(self, path):
        return self.api("GET", f"/api/v1/namespaces/default/{path}")

    def watch(self):
        """Gives claims their volumes, runs the pods that have a node, and keeps DNS."""
        history, claims = [], set()
        while True:
            for claim in self.get("persistentvolumeclaims")["items"]:
                if (uid := claim["metadata"]["uid"]) not in claims and claim["spec"].get("storageClassName") is None:
                    claims.add(uid)
                    self.provide(claim)
            listed = {pod["metadata"]["uid"]: pod for pod in self.get("pods")["items"] if pod["spec"].get("nodeName")}
            for uid, pod in listed.items():
                if uid not in self.pods:
                    self.pods[uid] = Pod(self, pod)
                if "deletionTimestamp" in pod["metadata"]:
                    self.pods[uid].deleted.set()
            self.slices = self.api("GET", "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")["items"]
            now = time.monotonic()
            history.append((now, "".join(
                f"{end['addresses'][0]} {end['hostname']}.{service}.default.svc.cluster.local\n"
                for service, end, _ in self.endpoints() if "hostname" in end
            )))
            while len(history) > 1 and history[1][0] <= now - self.dns_lag:
                del history[0]
            (self.work / "dns/new").write_text("127.0.0.1 localhost\n" + history[0][1])
            (self.work / "dns/new").rename(self.work / "dns/hosts")
            time.sleep(0.5)

    def provide(self, claim):
        """A volume like a new ext4 file system."""
        name = claim["metadata"]["uid"]
        (self.work / name / "lost+found").mkdir(0o700, parents=True)
        self.api("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": claim["spec"]["resources"]["requests"],
            "hostPath": {"path": str(self.work / name)}, "claimRef": {"namespace": "default", "name": claim["metadata"]["name"]},
        }})

    def endpoints(self):
        for found in self.slices:
            for end in found["endpoints"] or []:
                if end["conditions"]["ready"]:
                    yield found["metadata"]["labels"]["kubernetes.io/service-name"], end, found["ports"]

    def running(self):
        return {pod.name: pod for pod in list(self.pods.values()) if not pod.deleted.is_set()}

    def forward(self, target, port):
        """Leads each connection to localhost:port to a pod, or to a ready pod of service/NAME."""

        def addresses():
            if not target.startswith("service/"):
                return [(self.running()[target].address, port)]
            ends = [(end, ports) for service, end, ports in self.endpoints() if target == f"service/{service}"]
            return [(end["addresses"][0], ports[0]["port"]) for end, ports in ends]

        def copy(source, sink):
            with suppress(OSError):
                while data := source.recv(1 << 16):
                    sink.sendall(data)
            with suppress(OSError):
                sink.shutdown(socket.SHUT_WR)

        def relay(client):
            try:
                with client, socket.create_connection(random.choice(addresses())) as server:
                    back = background(copy, server, client)
                    copy(client, server)
                    back.join()
            except (OSError, IndexError) as error:
                # The client only sees a reset.
                print(f"no pod of {target} took a connection: {error!r}")

        def accept():
            with listener, suppress(OSError):
                while True:
                    background(relay, listener.accept()[0])

        if target.startswith("service/"):
            assert port in [offered["port"] for offered in self.get(target.replace("/", "s/"))["spec"]["ports"]]
        until(f"{target} has a pod", addresses)
        listener = socket.create_server(("127.0.0.1", port))
        accepting = background(accept)
        return lambda: (listener.shutdown(socket.SHUT_RDWR), accepting.join())


class Pod:
    """Does for one pod what a kubelet does. A container that ends by itself, or would be killed, fails the test."""

    def __init__(self, kubernetes, pod):
        self.kubernetes, self.metadata, self.spec = kubernetes, pod["metadata"], pod["spec"]
        (self.container,) = self.spec["containers"]
        self.name, self.number = self.metadata["name"], next(NUMBERS)
        self.address, self.dir = f"10.77.0.{self.number}", Path(f"/run/pod{self.number}")
        self.root, self.log = self.dir / "root", kubernetes.work / f"{self.number}-{self.name}.log"
        self.account = self.spec["securityContext"]
        self.deleted, self.projected = threading.Event(), {}
        background(self.live)

    def live(self):
        self.make_network()
        self.make_root()
        self.env = {"PATH": "/usr/bin", "HOME": "/", "HOSTNAME": self.name}
        for variable in self.container["env"]:
            self.env[variable["name"]] = self.value(variable)
        self.mount_volumes()
        self.report(False)
        words = [self.expand(word) for word in self.container["command"] + self.container["args"]]
        with open(self.log, "w") as log:
            process = subprocess.Popen(self.inside(words), env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.probe_until_deleted(process)
        grace = self.spec["terminationGracePeriodSeconds"]
        wait = self.container.get("lifecycle", {}).get("preStop", {}).get("sleep", {}).get("seconds", 0)
        time.sleep(wait)
        process.terminate()
        assert process.wait(grace - wait) == 0, f"{self.name} ended with {process.returncode}"
        run("ip", "link", "delete", f"pod{self.number}")
        run("ip", "netns", "delete", f"pod{self.number}")
        run("umount", "--recursive", "--lazy", self.root)
        self.kubernetes.api("DELETE", f"/api/v1/namespaces/default/pods/{self.name}", {"gracePeriodSeconds": 0})

    def inside(self, words):
        user, group = self.account["runAsUser"], self.account["runAsGroup"]
        return [
            shutil.which("nsenter"), f"--net=/run/netns/pod{self.number}", shutil.which("setpriv"), "--no-new-privs",
            shutil.which("chroot"), f"--userspec={user}:{group}", f"--groups={self.account['fsGroup']}", self.root, *words,
        ]

    def exec(self, *words, **options):
        return run(*self.inside(words), env=self.env, **options)

    def make_network(self):
        name = f"pod{self.number}"
        run("ip", "-batch", "-", input=f"netns add {name}\nlink add {name} type veth peer name eth0 netns {name}\n"
            f"link set {name} master pods up\n")
        run("ip", "-n", name, "-batch", "-", input=f"link set lo up\naddress add {self.address}/16 dev eth0\nlink set eth0 up\n")

    def bind(self, source, path, mode="ro"):
        target = self.root / path.lstrip("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.mkdir() if Path(source).is_dir() else target.touch()
        run("mount", "--bind", "-o", mode, source, target)

    def make_root(self):
        """Like the image: the programs and their libraries, and no shell."""
        (self.root / "etc").mkdir(parents=True)
        run("mount", "--bind", self.root, self.root)
        for program in ("minfs", "metaserver", "dataserver"):
            self.bind(PROGRAMS / program, f"/usr/bin/{program}")
        for path in ("/lib", "/lib64", "/proc", "/dev/null", "/dev/urandom"):
            if os.path.exists(path):
                self.bind(path, path)
        self.bind(self.kubernetes.work / "dns", "/etc/dns")
        (self.root / "etc/hosts").symlink_to("dns/hosts")
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")

    def value(self, variable):
        match variable.get("valueFrom"):
            case None:
                return self.expand(variable["value"])
            case {"fieldRef": {"fieldPath": "metadata.name"}}:
                return self.name
            case {"secretKeyRef": {"name": name, "key": key}}:
                return base64.b64decode(self.kubernetes.get(f"secrets/{name}")["data"][key]).decode()
        raise NotImplementedError(variable)

    def expand(self, text):
        return re.sub(r"\$\((\w+)\)", lambda found: self.env.get(found[1], found[0]), text)

    def mount_volumes(self):
        for mount in self.container.get("volumeMounts", []):
            (volume,) = [volume for volume in self.spec["volumes"] if volume["name"] == mount["name"]]
            if claim := volume.get("persistentVolumeClaim"):
                bound = self.kubernetes.get(f"persistentvolumeclaims/{claim['claimName']}")["spec"]["volumeName"]
                source = self.kubernetes.work / bound
                self.give_to_group(source)
            else:
                source = self.project(volume)
            self.bind(source / self.expand(mount.get("subPathExpr", "")), mount["mountPath"], "rw" if claim else "ro")
        run("mount", "-o", "remount,bind,ro", self.root)

    def give_to_group(self, volume):
        found, group = volume.stat(), self.account["fsGroup"]
        if (found.st_gid, found.st_mode & 0o2770) != (group, 0o2770) or self.account["fsGroupChangePolicy"] == "Always":
            for path in [volume, *volume.rglob("*")]:
                os.chown(path, -1, group)
                path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))

    def project(self, volume):
        """Writes a config map or secrets as a kubelet does: files of root behind links, which a change replaces all at once."""
        (kind,) = set(volume) - {"name"}
        files, top = {}, self.dir / volume["name"]
        for source in volume[kind].get("sources", [{kind: volume[kind]}]):
            ((what, part),) = source.items()
            if what == "serviceAccountToken":
                files[part["path"]] = self.kubernetes.token_of("default").encode()
                continue
            data = self.kubernetes.get(f"{what.lower()}s/{part.get('secretName') or part['name']}")["data"]
            for item in part.get("items", [{"key": key, "path": key} for key in data]):
                if item["key"] in data or not part.get("optional"):
                    text = data[item["key"]]
                    files[item["path"]] = base64.b64decode(text) if what == "secret" else text.encode()
        if files != self.projected.get(top):
            self.projected[top] = files
            former, new = (top / "..data").resolve(), top / f"..{time.time_ns()}"
            for name, content in files.items():
                (new / name).parent.mkdir(parents=True, exist_ok=True)
                (new / name).write_bytes(content)
                os.chown(new / name, 0, self.account["fsGroup"])
                (new / name).chmod(volume[kind]["defaultMode"] | 0o440)
            (top / "..new").symlink_to(new.name)
            (top / "..new").rename(top / "..data")
            for entry in new.iterdir():
                if not (top / entry.name).is_symlink():
                    (top / entry.name).symlink_to(f"..data/{entry.name}")
            if former.name != "..data":
                shutil.rmtree(former)
        return top

    def refresh_volumes(self):
        for volume in self.spec.get("volumes", []):
            if "persistentVolumeClaim" not in volume:
                self.project(volume)

    def passes(self, probe):
        if "tcpSocket" in probe:
            (port,) = [port["containerPort"] for port in self.container["ports"] if port["name"] == probe["tcpSocket"]["port"]]
            with socket.socket() as tried:
                return tried.connect_ex((self.address, port)) == 0
        (port,) = [port["containerPort"] for port in self.container["ports"] if port["name"] == probe["httpGet"]["port"]]
        connection = http.client.HTTPConnection(self.address, port, timeout=probe["timeoutSeconds"])
        try:
            connection.request("GET", probe["httpGet"]["path"])
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def probe_until_deleted(self, process):
        probes = {kind: self.container[f"{kind}Probe"] for kind in ("startup", "liveness", "readiness") if f"{kind}Probe" in self.container}
        due = {kind: time.monotonic() + probe.get("initialDelaySeconds", 0) for kind, probe in probes.items()}
        failures, started, ready = dict.fromkeys(probes, 0), "startup" not in probes, False
        while not self.deleted.wait(0.2):
            assert process.poll() is None, f"{self.name} ended with {process.returncode}"
            for kind in ("liveness", "readiness") if started else ("startup",):
                if kind not in due or time.monotonic() < due[kind]:
                    continue
                due[kind] = time.monotonic() + probes[kind]["periodSeconds"]
                passed = self.passes(probes[kind])
                failures[kind] = 0 if passed else failures[kind] + 1
                failed = failures[kind] >= probes[kind]["failureThreshold"]
                started |= passed
                if kind != "readiness":
                    assert not failed, f"the {kind} probe would kill {self.name}"
                elif failed if ready else passed:
                    ready = passed
                    self.report(ready)

    def report(self, ready):
        since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        status = {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}]}
        status["conditions"] = [{"type": "Ready", "status": str(ready), "lastTransitionTime": since}]
        self.kubernetes.api("PATCH", f"/api/v1/namespaces/default/pods/{self.name}/status", {"status": status})
