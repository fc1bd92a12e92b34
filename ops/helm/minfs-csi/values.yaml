# The MetaServers: host:port,host:port,… Empty: those of the release `minfs` of the chart minfs, in the namespace `default`.
server: ""
# The directory in the cluster whose directories are the volumes. It is fixed at the installation.
root: /volumes
# Each cluster of MinFS needs a release with its own name here. It is fixed at the installation.
driverName: csi.minfs

image:
  repository: minfs
  # Empty: the version of the chart.
  tag: ""
  pullSecrets: []

# How the driver proves who it is: none, token or certificate. docs/guides/kubernetes-volumes.md makes the two secrets.
credentials: none

controller:
  # It has ca.pem, and either `token` or node.pem and node.key. Its user administers /.
  secret: minfs-csi-controller
  resources: { requests: { cpu: 10m, memory: 32Mi } }
  nodeSelector: {}
  tolerations: []

node:
  # The same for a user who writes the volumes.
  secret: minfs-csi-node
  kubeletDir: /var/lib/kubelet
  # For the mounter, which runs all mounts of a node. It has no limit of memory, or one busy volume could end them all.
  requests: { cpu: 100m, memory: 256Mi }
  nodeSelector: {}
  tolerations: [{ operator: Exists }]
  # How an upgrade replaces the drivers. Empty: RollingUpdate, or OnDelete while Helm sees a driver of the release 0.5.0.
  updateStrategy: ""
  # The tag of the image for new mounters. Empty: that of the install, which an upgrade keeps.
  mounterTag: ""

storageClass:
  # Empty: the chart makes none.
  name: minfs
  isDefault: false
  reclaimPolicy: Delete
  # Such as noexec or cache_size=512M.
  mountOptions: []

snapshotClass:
  # Empty: there are no snapshots. They need the CRDs and the controller of Kubernetes for volume snapshots.
  name: ""

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.0
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
