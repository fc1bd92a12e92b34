#!/usr/bin/env bash
# A real Kubernetes of one node: API server, controllers, scheduler, kubelet, kube-proxy, CoreDNS, containerd and runc.
# It needs root, cgroup v1 and `scripts/setup.sh helm kubelet`, but no registry. Start it in the root of the checkout.
# After `scripts/setup.sh csi`, it also has the images of the CSI sidecars.
#
#   node.sh up               starts the node, with the image of the programs in MINFS_BIN_DIR [target/release]
#   node.sh run COMMAND...   runs a command on the node, with kubectl, helm and ctr set up
#   node.sh down             ends it, and deletes all that it has made
#
# NODE_DIR is its disk, and has logs/. It ends by itself after two hours. A server that is killed starts again; /run/NAME.pid has its pid.
# It has the default storage class `local`, and the images busybox:local and host:local. The latter runs this machine's programs, if
# the pod mounts the hostPath /usr at /usr.
#
# It has its own network, mounts, processes and host name. Its cgroups lie below those of the caller, and it sees no others.
# /sys and the machine-wide part of /proc/sys are read-only there.
# shellcheck disable=SC2016 # Scripts for other shells are in single quotes.
set -euo pipefail
self="$(realpath "${BASH_SOURCE[0]}")"
tools="$HOME/.cache/minfs" dir="${NODE_DIR:-${TMPDIR:-/tmp}/minfs-node}" address=10.77.0.1
deb="$tools/kubelet"
environment=(env -i "PATH=$dir/bin:$tools/helm/bin:$tools/coredns/bin:$tools/csi/bin:$deb/usr/bin:$deb/usr/sbin:$PATH" "HOME=$HOME"
    "KUBECONFIG=$dir/kubeconfig" "KUBECACHEDIR=$dir/cache" "NODE_DIR=$dir" "MINFS_BIN_DIR=${MINFS_BIN_DIR:-$PWD/target/release}")

fail() {
    echo "node.sh: $*" >&2
    exit 2
}

# await WHAT COMMAND...
await() {
    local end=$((SECONDS + 240))
    until "${@:2}" >/dev/null 2>&1; do
        ((SECONDS < end)) || fail "waited in vain until $1: see $dir/logs"
        sleep 0.5
    done
}

# The unpacked iptables does not find its libraries by itself.
wrap_iptables() {
    local name libraries=("$deb"/usr/lib/*-linux-gnu)
    mkdir "$dir/bin"
    for name in ip{,6}tables{,-save,-restore}; do
        printf '#!/bin/sh\nLD_LIBRARY_PATH=%s XTABLES_LIBDIR=%s/xtables exec %s %s "$@"\n' \
            "${libraries[0]}" "${libraries[0]}" "$deb/usr/sbin/xtables-legacy-multi" "$name" >"$dir/bin/$name"
        chmod +x "$dir/bin/$name"
    done
}

# pack NAME CONFIG: turns $dir/tree into an archive in $dir/images.
pack() {
    local work="$dir/archive"
    mkdir -p "$work" "$dir/images"
    tar -C "$dir/tree" --numeric-owner -cf "$work/layer.tar" .
    printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$2" "$(sha256sum <"$work/layer.tar" | cut -c-64)" >"$work/config.json"
    printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["layer.tar"]}]' "$1" >"$work/manifest.json"
    tar -C "$work" -cf "$dir/images/${1//[\/:]/_}.tar" config.json manifest.json layer.tar
    rm -r "$work" "$dir/tree"
}

make_images() {
    local tree="$dir/tree" name library
    # As the second stage of the Containerfile.
    scripts/image.sh --files "$dir/files"
    mv "$dir/files/system" "$tree" && install -d -o 10001 -g 10001 "$tree/data" && rm -r "$dir/files"
    pack "minfs:$(sed -n 's/^appVersion: "\(.*\)"/\1/p' ops/helm/minfs/Chart.yaml)" '{"User":"10001:10001","Volumes":{"/data":{}},
        "Env":["PATH=/usr/bin","MINFS_DATA=/data","MINFS_S3=:9000"],"Entrypoint":["minfs"],"Cmd":["server"]}'

    install -D "$deb/bin/busybox" "$tree/bin/busybox" && install -d -m 1777 "$tree/tmp"
    for name in $("$tree/bin/busybox" --list); do [[ -e "$tree/bin/$name" ]] || ln -s busybox "$tree/bin/$name"; done
    pack busybox:local '{"Env":["PATH=/bin"],"Cmd":["sleep","inf"]}'

    install -d "$tree"/{usr,etc} && install -d -m 1777 "$tree/tmp" && ln -s usr/{bin,sbin,lib,lib64} "$tree"
    printf '%s\n' root:x:0:0::/:/bin/sh app:x:1000:1000::/tmp:/bin/sh >"$tree/etc/passwd"
    pack host:local '{"Env":["PATH=/usr/bin:/usr/sbin"],"Cmd":["sleep","inf"]}'

    [[ -e "$tools/csi/complete" ]] || return 0
    for name in csi-provisioner csi-resizer csi-snapshotter registrar; do
        install -D --strip "$tools/csi/bin/$name" "$tree/$name"
        { ldd "$tree/$name" 2>/dev/null || true; } | sed -n 's|^\t[^/]*\(/.*\) (0x.*|\1|p' | while read -r library; do
            install -D "$library" "$tree$library"
        done
        pack "$(sed -n "s/^  ${name#csi-}: //p" ops/helm/minfs-csi/values.yaml)" "{\"Entrypoint\":[\"/$name\"]}"
    done
}

write_settings() {
    local token
    token="$(openssl rand -hex 16)"
    mkdir -p "$dir"/{logs,lib,log,cni}
    echo "$token,admin,admin,system:masters" >"$dir/tokens"
    openssl req -x509 -newkey rsa:2048 -nodes -keyout "$dir/api.key" -out "$dir/api.pem" -subj /CN=api \
        -addext "subjectAltName=IP:$address,IP:10.96.0.1,DNS:kubernetes.default.svc.cluster.local" 2>/dev/null
    install -m 600 /dev/stdin "$dir/kubeconfig" <<END
{ apiVersion: v1, kind: Config, current-context: node, users: [{ name: admin, user: { token: "$token" } }],
  clusters: [{ name: node, cluster: { server: "https://$address:6443", certificate-authority: "$dir/api.pem" } }],
  contexts: [{ name: node, context: { cluster: node, user: admin } }] }
END
    sed -i '1i ---' "$dir/kubeconfig"
    cat >"$dir/containerd.toml" <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/busybox:local"
disable_apparmor = true
# Without CAP_SYS_RESOURCE, nobody can lower the score.
restrict_oom_score_adj = true
cni = { bin_dir = "$deb/usr/lib/cni", conf_dir = "$dir/cni" }
END
    echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
        "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}' >"$dir/cni/pods.conflist"
    cat >"$dir/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
protectKernelDefaults: true
oomScoreAdj: 0
enforceNodeAllocatable: []
evictionHard: { memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%" }
imageGCHighThresholdPercent: 100
volumePluginDir: /var/lib/kubelet/flex
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
END
    printf '%s\n' ". {" "bind $address" "kubernetes cluster.local in-addr.arpa {" "kubeconfig $dir/kubeconfig node" "ttl 5" "}" \
        "cache 5" "template ANY ANY . {" "match ^.*[^l][.]$" "rcode NXDOMAIN" "fallthrough" "}" "}" >"$dir/Corefile"
}

# The cgroups that the node gets: one below each of the caller's.
make_cgroups() {
    local controllers path own file
    while IFS=: read -r _ controllers path; do
        [[ -n "$controllers" ]] || continue
        own="/sys/fs/cgroup/${controllers#name=}${path%/}/minfs-node-$$"
        mkdir "$own" && echo "$own" >>"$dir/cgroups"
        [[ "$controllers" != cpuset ]] || for file in cpuset.{cpus,mems}; do cat "$own/../$file" >"$own/$file"; done
    done </proc/self/cgroup
}

# keep NAME ARGUMENT...: runs a program, and again when it ends.
keep() {
    for _ in $(seq 100); do
        "$@" >>"$dir/logs/$1.log" 2>&1 &
        echo $! >"/run/$1.pid"
        wait $! || sleep 1
    done &
}

# The first process of the node.
init() {
    local own name setting
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs cgroups /sys/fs/cgroup
    while IFS=/ read -r _ _ _ _ name _; do
        mkdir "/sys/fs/cgroup/$name" && mount -t cgroup -o "${name/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$name"
    done <"$dir/cgroups"
    mount -t tmpfs run /run
    mount --bind "$dir/lib" /var/lib
    mount --bind "$dir/log" /var/log
    mount --bind /proc/sys /proc/sys && mount --bind /proc/sys/net /proc/sys/net && mount -o remount,bind,ro /proc/sys
    # A kubelet insists on these values. It gets files that have them.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        own="$(mktemp -p /run)" && echo "${setting#*=}" >"$own" && mount --bind "$own" "/proc/sys/${setting%=*}"
    done
    echo "nameserver $address" >/run/resolv.conf && mount --bind /run/resolv.conf /etc/resolv.conf
    mount --make-rshared /
    hostname node
    printf '%s\n' "link set lo up" "link add node type bridge" "address add $address/24 dev node" "link set node up" \
        "route add 10.96.0.0/16 dev node" | ip -batch -
    echo 1 >/proc/sys/net/ipv4/ip_forward

    cd "$dir"
    local client=--kubeconfig="$dir/kubeconfig" alone=(--leader-elect=false --secure-port=0)
    keep etcd --data-dir=/var/lib/etcd --unsafe-no-fsync
    keep containerd --config containerd.toml
    keep kube-apiserver --etcd-servers=http://127.0.0.1:2379 --authorization-mode=RBAC --allow-privileged --token-auth-file=tokens \
        --advertise-address=$address --tls-cert-file=api.pem --tls-private-key-file=api.key --service-cluster-ip-range=10.96.0.0/16 \
        --service-account-issuer=https://kubernetes.default.svc.cluster.local --service-account-key-file=api.key \
        --service-account-signing-key-file=api.key --kubelet-preferred-address-types=InternalIP \
        --feature-gates=SizeBasedListCostEstimate=false
    await "containerd answers" ctr version
    for name in images/*.tar; do
        [[ ! -e "$name" ]] || { ctr -n k8s.io images import "$name" && rm "$name"; }
    done
    await "the API server is ready" kubectl get --raw /readyz
    keep kube-controller-manager "$client" "${alone[@]}" --service-account-private-key-file=api.key --root-ca-file=api.pem \
        --flex-volume-plugin-dir=/var/lib/kubelet/flex
    keep kube-scheduler "$client" "${alone[@]}"
    keep kubelet "$client" --config=kubelet.yaml --node-ip=$address -v=2
    keep kube-proxy "$client" --cluster-cidr=10.244.0.0/24 --conntrack-max-per-core=0 --oom-score-adj=0
    keep coredns -conf Corefile
    touch /run/started
    sleep 7200 &
    wait $!
}

local_volumes() {
    echo '{ apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner,
        metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } } }' | sed '1i ---'
    for n in $(seq 48); do
        # As on a new ext4.
        mkdir -p "$dir/lib/volumes/$n" && install -d -m 700 "$dir/lib/volumes/$n/lost+found"
        echo "---
{ apiVersion: v1, kind: PersistentVolume, metadata: { name: local-$n }, spec: { storageClassName: local, capacity: { storage: 100Gi },
  accessModes: [ReadWriteOnce], local: { path: /var/lib/volumes/$n },
  nodeAffinity: { required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] } } } }"
    done
}

# The pid of init, if it runs.
first() {
    local outer inner
    outer="$(cat "$dir/pid" 2>/dev/null)" && grep -qsF "$self" "/proc/$outer/cmdline" &&
        inner="$(cat "/proc/$outer/task/$outer/children")" && [[ -n "$inner" ]] && echo "${inner% }"
}

run() {
    local pid
    pid="$(first)" || fail "no node runs in $dir"
    nsenter -t "$pid" -m -n -p -u -i -C --wdns="$PWD" "${environment[@]}" "$@"
}

up() {
    ! first >/dev/null || fail "a node runs in $dir"
    [[ -d /sys/fs/cgroup/memory ]] || fail "this script knows only cgroup v1"
    [[ -e "$deb/complete" ]] || fail "run: scripts/setup.sh helm kubelet"
    mkdir -m 700 "$dir"
    write_settings
    wrap_iptables
    make_images
    make_cgroups
    setsid bash -c 'while read -r own; do echo $$ >"$own/cgroup.procs" || exit; done <"$0/cgroups"; echo $$ >"$0/pid"; exec "$@"' "$dir" \
        "${environment[@]}" unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "$self" init \
        >>"$dir/logs/init.log" 2>&1 </dev/null &
    await "the node has begun" first
    await "its programs run" run test -e /run/started
    local_volumes | run kubectl apply -f - >/dev/null
    await "the node is ready" run kubectl wait node/node --for condition=Ready
    await "pods can be made" run kubectl get serviceaccount default
    echo "the node is ready after $SECONDS s"
}

down() {
    local pid own
    if pid="$(first)"; then
        # A mount that is killed together with its watchdog can hang in the kernel. So the node's connections end first.
        run sh -c 'mount -t fusectl fusectl /sys/fs/fuse/connections && for n in $(sed -n "s|^[0-9 ]* 0:\([0-9]*\) [^ ]* /var/lib/kubelet/.* - fuse.minfs .*|\1|p" /proc/1/mountinfo); do
            echo 1 >"/sys/fs/fuse/connections/$n/abort"; done' 2>/dev/null || true
        kill -KILL "$pid"
        await "all processes have ended" test ! -e "/proc/$pid"
    fi
    [[ ! -e "$dir/cgroups" ]] || while read -r own; do
        [[ ! -d "$own" ]] || await "$own is empty" find "$own" -depth -type d -delete
    done <"$dir/cgroups"
    [[ ! -e "$dir/kubeconfig" ]] || rm -rf --one-file-system "$dir"
}

case "${1:-}" in
up | init | down) "$1" ;;
run) run "${@:2}" ;;
*) sed -n '2,/^# shellcheck/{/shellcheck/d;s/^# \{0,1\}//p}' "$self" && exit 2 ;;
esac
