{{/* A template that takes a list gets the root first, and then the component: controller, node or mounter. */}}

{{- define "csi.labels" -}}
app.kubernetes.io/name: minfs-csi
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "csi.server" }}
{{- with .Values.server }}{{ . }}{{ else }}
{{- range $i := until 3 }}{{ if $i }},{{ end }}minfs-meta-{{ $i }}.minfs-meta.default.svc.cluster.local:9090{{ end }}
{{- end }}
{{- end }}

{{/* What all pods have. */}}
{{- define "csi.pod" }}
{{- $ := first . }}
{{- $own := ternary $.Values.controller $.Values.node (eq (last .) "controller") -}}
# A service with the name minfs would set variables that begin with MINFS_.
enableServiceLinks: false
nodeSelector: {{ toJson (merge (dict "kubernetes.io/os" "linux") $own.nodeSelector) }}
tolerations: {{ toJson $own.tolerations }}
imagePullSecrets:
  {{- range $.Values.image.pullSecrets }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}

{{- define "csi.image" }}{{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}{{ end }}

{{/* An upgrade keeps the image of the mounters. They are not replaced, so `helm upgrade --wait` would wait for a new one in vain. */}}
{{- define "csi.mounterImage" }}
{{- $image := include "csi.image" . }}
{{- $prefix := print .Values.image.repository ":" }}
{{- with lookup "apps/v1" "DaemonSet" .Release.Namespace (print .Release.Name "-mounter") }}
{{- $present := (first .spec.template.spec.containers).image }}
{{- if hasPrefix $prefix $present }}{{ $image = quote $present }}{{ end }}
{{- end }}
{{- with .Values.node.mounterTag }}{{ print $prefix . | quote }}{{ else }}{{ $image }}{{ end }}
{{- end }}

{{/* The container of the driver, up to its first mounts. */}}
{{- define "csi.driver" }}
{{- $ := first . -}}
name: minfs
image: {{ include "csi.image" $ }}
command: [minfs, csi, {{ last . }}]
args:
  - --endpoint=unix:///csi/csi.sock
  - {{ print "--driver-name=" $.Values.driverName | quote }}
  - {{ print "--root=" $.Values.root | quote }}
  {{- if eq (last .) "node" }}
  - --node-id=$(NODE)
  - --mounts-dir=/run/minfs-csi
  {{- end }}
env:
  - { name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
  - { name: MINFS_SERVER, value: {{ include "csi.server" $ | quote }} }
  {{- if ne $.Values.credentials "none" }}
  - { name: MINFS_SECURITY_DIR, value: /etc/minfs/security }
  {{- end }}
  {{- if eq $.Values.credentials "token" }}
  - { name: MINFS_TOKEN_FILE, value: /etc/minfs/security/token }
  {{- end }}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
  - { name: socket, mountPath: /csi }
  {{- if ne $.Values.credentials "none" }}
  - { name: security, mountPath: /etc/minfs/security, readOnly: true }
  {{- end }}
{{- end }}

{{- define "csi.secret" }}
{{- $ := first . }}
{{- if ne $.Values.credentials "none" -}}
- { name: security, secret: { secretName: {{ (get $.Values (last .)).secret | quote }}, defaultMode: 288 } }
{{- end }}
{{- end }}

{{- define "csi.unprivileged" -}}
securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
{{- end }}
