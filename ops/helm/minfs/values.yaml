# `standalone` runs `minfs server` in one pod. `cluster` runs MetaServers, DataServers and S3 gateways in separate pods.
# You cannot change the mode after installation.
mode: standalone

image:
  repository: minfs
  # If the tag is empty, the chart's appVersion is used.
  tag: ""
  pullSecrets: []

s3:
  # The name of a Secret that contains the S3 key in the entries accessKey and secretKey. If empty, the chart generates
  # a Secret, and keeps it across upgrades. With TLS, accessKey must be the name of a MinFS user, such as admin, and the
  # key has that user's rights.
  existingSecret: ""
  # Buckets to create at startup.
  buckets: []
  # Domains for virtual-hosted-style requests. With s3.example.com, clients can reach the bucket `photos` at
  # photos.s3.example.com.
  domains: []
  serviceType: ClusterIP
  # Allows encryption with client-provided keys (SSE-C) in every bucket that does not block it. SSE-C requires TLS.
  allowSseC: false
  # The name of a Secret of type kubernetes.io/tls, for example from cert-manager. S3 and the console use its
  # certificate for HTTPS, and reload the certificate when it is renewed.
  certificateSecret: ""

# Users, keys and buckets to create, in the file format of `minfs apply` (see docs/guides/apply.md). The pods that serve
# S3 apply this configuration when they start.
setup: {}
# If true, users, keys and settings that `setup` does not list are removed, as by `minfs apply --prune`. Files and
# buckets are never removed.
prune: false
# The single sign-on configuration, as described in docs/guides/single-sign-on.md. In cluster mode, it requires `tls`.
signOn: {}
# The webhooks that receive event notifications, as described in docs/guides/notifications.md.
webhooks: {}
# The names of the Secrets that `setup`, `signOn` and `webhooks` refer to. The entry KEY of the Secret NAME is mounted
# as the file /etc/minfs/secrets/NAME/KEY.
secrets: []

console:
  # Runs the web console, and creates the Service RELEASE-console for it. In cluster mode, it has pods of its own.
  enabled: false
  replicas: 1
  serviceType: ClusterIP
  resources: { requests: { cpu: 50m, memory: 64Mi } }

encryption:
  # The name of a Secret whose entry `key` is the encryption key for all volumes (see docs/guides/encryption.md). You
  # must create this Secret yourself.
  existingSecret: ""
  # Set this to true to declare that the storage class already encrypts its volumes.
  encryptedVolumes: false

# The storage class for all volumes. If empty, the default class is used. Kubernetes does not allow an upgrade to change
# the class, or any of the `storage` sizes below.
storageClass: ""
nodeSelector: {}
tolerations: []

standalone:
  # The number of volumes, each of the size `storage`. With 3 or more, the server keeps working if one volume is lost.
  # You cannot change the number after installation.
  disks: 1
  # The host names under which clients reach the server's Service, such as [minfs.default.svc]. Setting them makes the
  # server available to mounts, the `minfs` command and the chart minfs-csi. It also turns on TLS for all ports, and
  # adds port 9443 to the Service. See docs/guides/network.md.
  network: []
  storage: 10Gi
  resources: { requests: { cpu: 100m, memory: 256Mi } }

# The remaining values apply only to `mode: cluster`.

metaservers:
  # Use 3 or 5 MetaServers. You cannot change the number after installation.
  replicas: 3
  storage: 10Gi
  resources: { requests: { cpu: 100m, memory: 256Mi } }
  # Additional settings for the MetaServers' config.yaml, such as { history: { keep: 30d } }.
  config: {}
  # Additional environment variables, in the format of a container's `env`. For example, set AWS_* for backups to S3.
  env: []

dataservers:
  # Before you lower this number, run `minfs node drain` for the pods that will be removed. Kubernetes removes the pods
  # with the highest numbers.
  replicas: 3
  storage: 100Gi
  resources: { requests: { cpu: 100m, memory: 256Mi } }
  # Additional command-line options for the DataServers, such as [--scrub-rate=32MiB].
  args: []

gateways:
  replicas: 2
  resources: { requests: { cpu: 100m, memory: 256Mi } }

# How the cluster is secured. With `generated`, it requires TLS, and each pod issues its own certificate from the CA in
# the Secret RELEASE-ca. With `required` or `optional`, you provide a Secret for each server (see
# docs/guides/install.md). "off" needs `trustedNetworks`. You cannot change from or to `generated` after installation.
tls: generated
# The name of a Secret with the entries ca.pem, ca.key and secrets.key, for `tls: generated`. If empty, the chart
# generates a Secret, and keeps it across upgrades and after an uninstallation.
caSecret: ""
# For `tls: "off"`: the networks that may read, change and delete all files, such as [10.244.0.0/16]. They must contain
# the addresses of the release's pods.
trustedNetworks: []

networkPolicy:
  # Creates NetworkPolicies for the MetaServers and DataServers. Only MetaServers reach the Raft port, and everybody
  # reaches the monitoring ports.
  enabled: true
  # Who reaches the client ports besides the pods of this release and of the chart minfs-csi, in the format of a
  # NetworkPolicy's `from`. If the list is empty and `tls` is not `generated`, everybody reaches these ports.
  clients: []

spread:
  # The node label by which servers are spread. Nodes that share a value of this label together run at most one
  # MetaServer and at most one DataServer.
  topologyKey: kubernetes.io/hostname
  # If false, servers of the same kind may run together when no other node is available. Losing one node can then lose
  # files.
  required: true

clusterDomain: cluster.local
# How long the Kubernetes DNS may keep returning a pod's old address. A new pod waits this long before it becomes ready,
# so that a rolling update does not stop the next pod while the new pod is still unreachable.
dnsCacheSeconds: 30
