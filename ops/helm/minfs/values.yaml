# standalone: one pod with `minfs server`. cluster: MetaServers, DataServers and gateways. It is fixed at the installation.
mode: standalone

image:
  repository: minfs
  # Empty: the version of the chart.
  tag: ""
  pullSecrets: []

s3:
  # A secret with the keys accessKey and secretKey. Empty: the chart makes one, and keeps it over upgrades.
  # With TLS, accessKey is the name of the user whose rights the key has, such as admin.
  existingSecret: ""
  # They are made at the start.
  buckets: []
  # For virtual-hosted-style requests: s3.example.com for photos.s3.example.com.
  domains: []
  serviceType: ClusterIP
  # Accept SSE-C in each bucket that does not block it. It needs TLS.
  allowSseC: false
  # A secret of the type kubernetes.io/tls, as cert-manager makes it. S3 and the console serve HTTPS with it, and follow its renewals.
  certificateSecret: ""

# Users, keys and buckets, as in the file of `minfs apply`: docs/guides/apply.md. The pods that serve S3 apply it when they start.
setup: {}
# true: what `setup` does not name is removed. Files and buckets never are.
prune: false
# The file of docs/guides/single-sign-on.md. A cluster needs `tls` for it.
signOn: {}
# The file of docs/guides/notifications.md.
webhooks: {}
# Secrets that these three name. The entry KEY of the secret NAME is the file /etc/minfs/secrets/NAME/KEY.
secrets: []

console:
  # Gives the web console a service, RELEASE-console. In a cluster it also starts its pods.
  enabled: false
  replicas: 1
  serviceType: ClusterIP
  resources: { requests: { cpu: 50m, memory: 64Mi } }

encryption:
  # A secret whose entry `key` encrypts all volumes: docs/guides/encryption.md. The chart never makes one.
  existingSecret: ""
  # true: the storage class encrypts its volumes.
  encryptedVolumes: false

# Of all volumes. Empty: the default class. Kubernetes lets no upgrade change it, or a `storage` below.
storageClass: ""
nodeSelector: {}
tolerations: []

standalone:
  # So many volumes of this size. With 3 or more, the server goes on when one is lost. It is fixed at the installation.
  disks: 1
  # Opens the server to mounts, `minfs` and the chart minfs-csi, with TLS on all ports: docs/guides/network.md. These are the hosts at
  # which clients reach its service, such as [minfs.default.svc]. The service gets the port 9443.
  network: []
  storage: 10Gi
  resources: { requests: { cpu: 100m, memory: 256Mi } }

# The rest is for mode: cluster.

metaservers:
  # 3 or 5. It is fixed at the installation.
  replicas: 3
  storage: 10Gi
  resources: { requests: { cpu: 100m, memory: 256Mi } }
  # More settings for config.yaml, such as { history: { keep: 30d } }.
  config: {}
  # More variables, as in a pod: the AWS_* of backups, for example.
  env: []

dataservers:
  # Before you lower it, run `minfs node drain` for the pods with the highest numbers.
  replicas: 3
  storage: 100Gi
  resources: { requests: { cpu: 100m, memory: 256Mi } }
  # More options, such as [--scrub-rate=32MiB].
  args: []

gateways:
  replicas: 2
  resources: { requests: { cpu: 100m, memory: 256Mi } }

# "off", optional or required. The certificates are secrets: docs/guides/install.md makes them.
tls: "off"

spread:
  # No two MetaServers, and no two DataServers, run where this label of the nodes is the same.
  topologyKey: kubernetes.io/hostname
  # false: they may, if there is no other place. The loss of one node can then lose files.
  required: true

clusterDomain: cluster.local
# How long the DNS of Kubernetes may give the former address of a pod. A new pod is not ready before, so that a rolling
# update does not stop the next one while this one cannot be reached.
dnsCacheSeconds: 30
