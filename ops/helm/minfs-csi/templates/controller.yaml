{{- $c := list . "controller" }}
{{- $name := print .Release.Name "-controller" }}
{{- $role := print .Release.Namespace "-" $name -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
# For the sidecars. The controller itself does not talk to Kubernetes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
rules:
  - { apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update, patch] }
  - { apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch] }
  - { apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch] }
  - { apiGroups: [storage.k8s.io], resources: [storageclasses, volumeattributesclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotcontents], verbs: [get, list, watch, update, patch] }
  - { apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "csi.labels" $c | nindent 4 }}
spec:
  # Running pods do not need it. A second one would do no harm, but would begin the copies of the first one again.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "csi.labels" $c | nindent 6 }}
  template:
    metadata:
      labels: {{- include "csi.labels" $c | nindent 8 }}
    spec:
      {{- include "csi.pod" $c | nindent 6 }}
      serviceAccountName: {{ $name }}
      securityContext: { runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001, seccompProfile: { type: RuntimeDefault } }
      containers:
        - {{- include "csi.driver" $c | nindent 10 }}
          {{- include "csi.unprivileged" . | nindent 10 }}
          resources: {{ toJson .Values.controller.resources }}
        {{- $sidecars := dict "provisioner" (list "--retry-interval-max=30s") "resizer" (list "--handle-volume-inuse-error=false") }}
        {{- /* The driver has no group snapshots, so the snapshotter needs no rights for them. */}}
        {{- if .Values.snapshotClass.name }}{{ $_ := set $sidecars "snapshotter" (list "--feature-gates=CSIVolumeGroupSnapshot=false") }}{{ end }}
        {{- range $sidecar, $args := $sidecars }}
        - name: csi-{{ $sidecar }}
          image: {{ get $.Values.sidecars $sidecar | quote }}
          args: {{ prepend $args "--csi-address=/csi/csi.sock" | toJson }}
          {{- include "csi.unprivileged" . | nindent 10 }}
          resources: {{ toJson $.Values.controller.resources }}
          volumeMounts: [{ name: socket, mountPath: /csi }]
        {{- end }}
      volumes:
        - { name: socket, emptyDir: {} }
        {{- include "csi.secret" $c | nindent 8 }}
