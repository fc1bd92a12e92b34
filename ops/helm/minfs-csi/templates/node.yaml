{{- $c := list . "node" }}
{{- $m := list . "mounter" }}
{{- $name := print .Release.Name "-node" }}
{{- $role := print .Release.Namespace "-" $name }}
{{- $kubelet := clean .Values.node.kubeletDir }}
{{- $plugin := dict "path" (print $kubelet "/plugins/" .Values.driverName) "type" "DirectoryOrCreate" }}
{{- /* It has the tokens of the mounts. /run is in memory. */}}
{{- $mounts := dict "path" (print "/run/minfs-csi/" .Values.driverName) "type" "DirectoryOrCreate" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
# A kubelet tells the driver only the first access mode of a volume. The driver reads the others.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
rules:
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }]
---
# The driver. It has no mounts of its own, so it can be replaced while pods run.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: {{- include "csi.labels" $c | nindent 4 }}
spec:
  updateStrategy: { type: {{ .Values.node.updateStrategy | default "RollingUpdate" }} }
  selector:
    matchLabels: {{- include "csi.labels" $c | nindent 6 }}
  template:
    metadata:
      labels: {{- include "csi.labels" $c | nindent 8 }}
    spec:
      {{- include "csi.pod" $c | nindent 6 }}
      serviceAccountName: {{ $name }}
      priorityClassName: system-node-critical
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      containers:
        - {{- include "csi.driver" $c | nindent 10 }}
            - { name: pods, mountPath: {{ print $kubelet "/pods" | quote }}, mountPropagation: Bidirectional }
            - { name: mounts, mountPath: /run/minfs-csi, mountPropagation: Bidirectional }
            - { name: fuse, mountPath: /dev/fuse }
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
        - name: csi-node-driver-registrar
          image: {{ quote .Values.sidecars.registrar }}
          args: [--csi-address=/csi/csi.sock, {{ print "--kubelet-registration-path=" $plugin.path "/csi.sock" | quote }}]
          # With SELinux, only a privileged container reaches the socket of another one.
          securityContext: { privileged: true }
          resources: { requests: { cpu: 10m, memory: 32Mi } }
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: registration, mountPath: /registration }
      volumes:
        - { name: socket, hostPath: {{ toJson $plugin }} }
        - { name: mounts, hostPath: {{ toJson $mounts }} }
        - { name: pods, hostPath: { path: {{ print $kubelet "/pods" | quote }}, type: Directory } }
        - { name: registration, hostPath: { path: {{ print $kubelet "/plugins_registry" | quote }}, type: Directory } }
        - { name: fuse, hostPath: { path: /dev/fuse, type: CharDevice } }
        {{- include "csi.secret" $c | nindent 8 }}
---
# The mounter. All mounts of a node are its children. It has no settings: the driver gives it the program and the options of each mount.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-mounter
  labels: {{- include "csi.labels" $m | nindent 4 }}
spec:
  # A new pod would end all mounts of its node.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: {{- include "csi.labels" $m | nindent 6 }}
  template:
    metadata:
      labels: {{- include "csi.labels" $m | nindent 8 }}
    spec:
      {{- include "csi.pod" $m | nindent 6 }}
      automountServiceAccountToken: false
      # A mount must see the process of each call: its account, which of its signals end a wait, and whether it is the kubelet.
      hostPID: true
      priorityClassName: system-node-critical
      # The mounts store their buffered writes.
      terminationGracePeriodSeconds: 120
      securityContext: { runAsUser: 0, runAsGroup: 0 }
      containers:
        # It has no liveness probe: a restart would end all mounts.
        - name: minfs
          image: {{ include "csi.mounterImage" . }}
          command: [minfs, csi, mounter, --mounts-dir=/run/minfs-csi]
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: { privileged: true, readOnlyRootFilesystem: true }
          resources: { requests: {{ toJson .Values.node.requests }} }
          volumeMounts:
            - { name: program, mountPath: /csi, readOnly: true }
            - { name: mounts, mountPath: /run/minfs-csi, mountPropagation: Bidirectional }
            - { name: fuse, mountPath: /dev/fuse }
      volumes:
        - { name: program, hostPath: {{ toJson $plugin }} }
        - { name: mounts, hostPath: {{ toJson $mounts }} }
        - { name: fuse, hostPath: { path: /dev/fuse, type: CharDevice } }
