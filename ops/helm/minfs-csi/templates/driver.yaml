apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driverName }}
spec:
  attachRequired: false
  # With the default, a ReadWriteMany volume would not get the fsGroup of its pod.
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
{{- with .Values.storageClass }}
{{- if .name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote .name }}
  annotations: { storageclass.kubernetes.io/is-default-class: {{ quote .isDefault }} }
provisioner: {{ $.Values.driverName }}
reclaimPolicy: {{ .reclaimPolicy }}
allowVolumeExpansion: true
mountOptions: {{ toJson .mountOptions }}
{{- end }}
{{- end }}
{{- with .Values.snapshotClass.name }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ quote . }}
driver: {{ $.Values.driverName }}
deletionPolicy: Delete
{{- end }}
{{- with lookup "apps/v1" "Deployment" .Release.Namespace (print .Release.Name "-controller") }}
{{- $args := (first .spec.template.spec.containers).args }}
{{- if not (and (has (print "--root=" $.Values.root) $args) (has (print "--driver-name=" $.Values.driverName) $args)) }}
{{- fail "root and driverName cannot change: the driver would not find its volumes" }}
{{- end }}
{{- end }}
