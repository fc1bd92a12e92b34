# The MetaServers' addresses, as host:port,host:port,… If empty, the driver connects to the MetaServers of a Helm
# release named `minfs` (of the chart minfs) in the namespace `default`.
server: ""
# The MinFS directory that contains one subdirectory per volume. You cannot change it after installation.
root: /volumes
# To use several MinFS clusters, install this chart once per cluster, each time with a different driver name. You cannot
# change the name after installation.
driverName: csi.minfs

image:
  repository: minfs
  # If the tag is empty, the chart's appVersion is used.
  tag: ""
  pullSecrets: []

# How the driver authenticates to MinFS: none, token or certificate. docs/guides/kubernetes-volumes.md shows how to
# create the Secrets for `controller.secret` and `node.secret`.
credentials: none

controller:
  # The Secret with the controller's credentials. It must contain ca.pem, and either `token` or both node.pem and
  # node.key. The MinFS user of these credentials needs the right `administer` on /.
  secret: minfs-csi-controller
  resources: { requests: { cpu: 10m, memory: 32Mi } }
  nodeSelector: {}
  tolerations: []

node:
  # The Secret with the credentials for mounting volumes. It has the same entries as `controller.secret`, for a MinFS
  # user who may write to the volumes.
  secret: minfs-csi-node
  kubeletDir: /var/lib/kubelet
  # Resource requests for the mounter pod, which runs all mounts on a node. The pod has no memory limit, because one
  # busy volume could otherwise get all these mounts killed.
  requests: { cpu: 100m, memory: 256Mi }
  nodeSelector: {}
  tolerations: [{ operator: Exists }]
  # How an upgrade replaces the driver pods. If empty, the chart uses RollingUpdate.
  updateStrategy: ""
  # The image tag for newly created mounter pods. If empty, upgrades keep the tag that the mounters already use.
  mounterTag: ""

storageClass:
  # The name of the StorageClass to create. If empty, the chart creates no StorageClass.
  name: minfs
  isDefault: false
  reclaimPolicy: Delete
  # Mount options for the volumes of this class, such as noexec or cache_size=512M.
  mountOptions: []

snapshotClass:
  # The name of the VolumeSnapshotClass to create. If empty, volume snapshots are disabled. Snapshots require the
  # Kubernetes volume snapshot CRDs and snapshot controller.
  name: ""

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
