{{/* A template that takes a list gets the root first, and then the component: server, meta, data, s3 or console. */}}

{{/* The servers' security.tls. YAML reads a bare `off` as false. */}}
{{- define "minfs.tls" }}
{{- $tls := .Values.tls | default "off" }}
{{- if ne $tls "generated" }}{{ $tls }}{{ else if eq .Values.mode "cluster" }}required{{ else }}off{{ end }}
{{- end }}

{{/* Empty unless each pod issues its own certificate from the release's CA. */}}
{{- define "minfs.generates" }}{{ if and (eq .Values.mode "cluster") (eq (toString .Values.tls) "generated") }}true{{ end }}{{ end }}

{{- define "minfs.caSecret" }}{{ .Values.caSecret | default (print .Release.Name "-ca") }}{{ end }}

{{- define "minfs.keySecret" }}{{ .Values.s3.existingSecret | default (print .Release.Name "-key") }}{{ end }}

{{/* The domain of the pods of a component. */}}
{{- define "minfs.domain" }}
{{- $ := first . }}{{ $.Release.Name }}-{{ last . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
{{- end }}

{{- define "minfs.metaservers" }}
{{- range $i := until (int .Values.metaservers.replicas) }}
{{- if $i }},{{ end }}{{ $.Release.Name }}-meta-{{ $i }}.{{ include "minfs.domain" (list $ "meta") }}:9090
{{- end }}
{{- end }}

{{- define "minfs.config" }}
{{- $peers := list }}
{{- range $i := until (int .Values.metaservers.replicas) }}
{{- $id := printf "%s-meta-%d" $.Release.Name $i }}
{{- $host := print $id "." (include "minfs.domain" (list $ "meta")) }}
{{- $peers = append $peers (dict "id" $id "raft_addr" (print $host ":10090") "grpc_addr" (print $host ":9090")) }}
{{- end }}
{{- $security := dict "tls" (include "minfs.tls" .) "dir" "/etc/minfs/security" }}
{{- $own := dict "raft" (dict "peers" $peers) "etcd" (dict "endpoints" list) "security" $security }}
{{- toYaml (merge $own (deepCopy .Values.metaservers.config)) }}
{{- end }}

{{- define "minfs.selector" -}}
app.kubernetes.io/name: minfs
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "minfs.labels" -}}
{{ include "minfs.selector" . }}
app.kubernetes.io/version: {{ (first .).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
{{- end }}

{{/* What all pods have. */}}
{{- define "minfs.pod" }}
{{- $ := first . -}}
automountServiceAccountToken: false
# A service with the name minfs would set variables that begin with MINFS_.
enableServiceLinks: false
# A gateway waits 5 s, and then gives its requests 30 s. The other servers need less.
terminationGracePeriodSeconds: 45
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Else each start would change the mode of every block.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with $.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with $.Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with $.Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- if include "minfs.generates" $ }}
{{ include "minfs.issuer" . }}
{{- end }}
{{- if ne (last .) "server" }}
affinity:
  podAntiAffinity:
    {{- $apart := dict "topologyKey" $.Values.spread.topologyKey }}
    {{- $_ := set $apart "labelSelector" (dict "matchLabels" (include "minfs.selector" . | fromYaml)) }}
    {{- if and $.Values.spread.required (has (last .) (list "meta" "data")) }}
    requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $apart }}]
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution: [{ weight: 100, podAffinityTerm: {{ toJson $apart }} }]
    {{- end }}
{{- end }}
{{- end }}

{{/* What all containers have. */}}
{{- define "minfs.unprivileged" }}
{{- $ := first . -}}
name: {{ last . }}
image: {{ print $.Values.image.repository ":" ($.Values.image.tag | default $.Chart.AppVersion) | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* What the container of each server has. */}}
{{- define "minfs.container" }}
{{- $ := first . }}
{{- include "minfs.unprivileged" . }}
{{- if eq (last .) "console" }}
readinessProbe:
  tcpSocket: { port: console }
  periodSeconds: 2
{{- else }}
# Only readiness depends on other pods, so no pod is killed for waiting. A start may verify a large state: it gets an hour.
startupProbe:
  httpGet: { path: /live, port: monitoring }
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 1800
livenessProbe:
  httpGet: { path: /live, port: monitoring }
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: { path: /ready, port: monitoring }
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 3
  {{- if has (last .) (list "meta" "data") }}
  initialDelaySeconds: {{ $.Values.dnsCacheSeconds }}
  {{- end }}
{{- end }}
{{- end }}

{{/* What a pod with data needs for encryption at rest: its `env`, `volumeMounts` or `volumes`. */}}
{{- define "minfs.encryption" }}
{{- $values := (first .).Values.encryption | default dict }}
{{- if and $values.encryptedVolumes (eq (last .) "env") }}
- { name: MINFS_ENCRYPTED_VOLUME, value: "true" }
{{- end }}
{{- with $values.existingSecret }}
{{- if eq (last $) "env" }}
- { name: MINFS_ENCRYPTION_KEY_FILE, value: /etc/minfs/encryption/key }
{{- else if eq (last $) "volumeMounts" }}
{{- /* Without subPath, so that a rotation reaches running pods. */}}
- { name: encryption, mountPath: /etc/minfs/encryption, readOnly: true }
{{- else }}
- { name: encryption, secret: { secretName: {{ quote . }}, defaultMode: 288, items: [{ key: key, path: key }] } }
{{- end }}
{{- end }}
{{- end }}

{{/* The files of --apply, --sign-on and --webhooks, by the names of these options. */}}
{{- define "minfs.files" }}
{{- range $option, $content := dict "apply" .Values.setup "sign-on" .Values.signOn "webhooks" .Values.webhooks }}
{{- with $content }}
{{ $option }}: {{ toPrettyJson . | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* What a pod needs for those files and for s3.certificateSecret: its `annotations`, `args`, `consoleArgs`, `volumeMounts` or `volumes`. */}}
{{- define "minfs.withFiles" }}
{{- $ := first . }}
{{- $part := last . }}
{{- $files := include "minfs.files" $ | fromYaml }}
{{- with $.Values.s3.certificateSecret }}
{{- if has $part (list "args" "consoleArgs") }}
- --https-cert=/etc/minfs/https/tls.crt
- --https-key=/etc/minfs/https/tls.key
{{- else if eq $part "volumeMounts" }}
- { name: https, mountPath: /etc/minfs/https, readOnly: true }
{{- else if eq $part "volumes" }}
- { name: https, secret: { secretName: {{ quote . }}, defaultMode: 288 } }
{{- end }}
{{- end }}
{{- if not $files }}
{{- else if eq $part "annotations" }}
minfs/files: {{ toJson $files | sha256sum | quote }}
{{- else if eq $part "args" }}
{{- range $option, $_ := $files }}
- --{{ $option }}=/etc/minfs/files/{{ $option }}
{{- end }}
{{- if and $.Values.prune $.Values.setup }}
- --prune
{{- end }}
{{- else if eq $part "consoleArgs" }}
{{- if $.Values.signOn }}
- --sign-on=/etc/minfs/files/sign-on
{{- end }}
{{- else if eq $part "volumeMounts" }}
- { name: files, mountPath: /etc/minfs/files, readOnly: true }
{{- range $i, $name := $.Values.secrets }}
- { name: secret-{{ $i }}, mountPath: /etc/minfs/secrets/{{ $name }}, readOnly: true }
{{- end }}
{{- if $.Values.signOn }}
- { name: kubernetes, mountPath: /etc/minfs/kubernetes, readOnly: true }
{{- end }}
{{- else }}
- { name: files, configMap: { name: {{ $.Release.Name }}-files } }
{{- range $i, $name := $.Values.secrets }}
- { name: secret-{{ $i }}, secret: { secretName: {{ quote $name }}, defaultMode: 288 } }
{{- end }}
{{- if $.Values.signOn }}
{{- /* Kubernetes shows the keys of its tokens only to who has one. */}}
- name: kubernetes
  projected:
    defaultMode: 288
    sources: [{ serviceAccountToken: { path: token } }, { configMap: { name: kube-root-ca.crt } }]
{{- end }}
{{- end }}
{{- end }}

{{/* The variables of a pod that serves S3. */}}
{{- define "minfs.s3Env" -}}
{{ if .Values.s3.allowSseC -}}
- { name: MINFS_ALLOW_SSE_C, value: "true" }
{{ end -}}
- name: MINFS_ACCESS_KEY
  valueFrom: { secretKeyRef: { name: {{ include "minfs.keySecret" . | quote }}, key: accessKey } }
- name: MINFS_SECRET_KEY
  valueFrom: { secretKeyRef: { name: {{ include "minfs.keySecret" . | quote }}, key: secretKey } }
{{- with .Values.s3.buckets }}
- { name: MINFS_BUCKETS, value: {{ join "," . | quote }} }
{{- end }}
{{- end }}

{{/* The variables of a pod of a cluster. `minfs` in `kubectl exec` reads them, too. */}}
{{- define "minfs.clusterEnv" -}}
- { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
- { name: MINFS_SERVER, value: {{ include "minfs.metaservers" . | quote }} }
{{- if ne (include "minfs.tls" .) "off" }}
- { name: MINFS_SECURITY_DIR, value: /etc/minfs/security }
- { name: MINFS_TLS, value: {{ include "minfs.tls" . }} }
{{- end }}
{{- end }}

{{/* The files of the CA that a pod needs to issue its certificate. Only a MetaServer gets secrets.key. */}}
{{- define "minfs.caFiles" }}ca.pem ca.key{{ if eq (last .) "meta" }} secrets.key{{ end }}{{ end }}

{{/* The container that issues a new certificate whenever a pod starts. No other container sees the key of the CA. */}}
{{- define "minfs.issuer" }}
{{- $ := first . }}
{{- $role := get (dict "meta" "metaserver" "data" "dataserver") (last .) | default "gateway" -}}
initContainers:
  - {{- include "minfs.unprivileged" (list $ "certificate") | nindent 4 }}
    command: [minfs, security, issue, --dir=/ca]
    args:
      - {{ $role }}
      - $(POD)
      {{- if eq $role "gateway" }}
      {{- $service := print $.Release.Name (ternary "-console" "" (eq (last .) "console")) }}
      {{- $svc := printf "%s.%s.svc" $service $.Release.Namespace }}
      {{- $hosts := list "localhost" "127.0.0.1" $service (trimSuffix ".svc" $svc) $svc (print $svc "." $.Values.clusterDomain) }}
      {{- range $.Values.s3.domains }}
      {{- $hosts = concat $hosts (list . (print "*." .)) }}
      {{- end }}
      - {{ print "--host=" (join "," $hosts) | quote }}
      # Apple's clients refuse a certificate that is valid for more than 825 days.
      - --valid=820days
      {{- else }}
      - --valid=3650days
      {{- end }}
    env: [{ name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }]
    resources: {{ toJson (get $.Values (get (dict "meta" "metaservers" "data" "dataservers" "s3" "gateways" "console" "console") (last .))).resources }}
    volumeMounts:
      - { name: security, mountPath: /ca }
      {{- range include "minfs.caFiles" . | splitList " " }}
      - { name: ca, mountPath: /ca/{{ . }}, subPath: {{ . }}, readOnly: true }
      {{- end }}
{{- end }}

{{- define "minfs.issuerVolumes" -}}
- { name: security, emptyDir: { medium: Memory } }
- name: ca
  secret:
    secretName: {{ include "minfs.caSecret" (first .) | quote }}
    defaultMode: 288 # 0440
    items:
      {{- range include "minfs.caFiles" . | splitList " " }}
      - { key: {{ . }}, path: {{ . }} }
      {{- end }}
{{- end }}

{{/* The mount of a pod's security directory. */}}
{{- define "minfs.securityMount" }}
{{- if ne (include "minfs.tls" .) "off" }}
- { name: security, mountPath: /etc/minfs/security, readOnly: true{{ if include "minfs.generates" . }}, subPathExpr: $(POD){{ end }} }
{{- end }}
{{- end }}

{{- define "minfs.claim" -}}
volumeClaimTemplates:
  {{- range slice . 2 | default (list "data") }}
  - metadata: { name: {{ . }} }
    spec:
      accessModes: [ReadWriteOnce]
      resources: { requests: { storage: {{ index $ 1 }} } }
      {{- with (first $).Values.storageClass }}
      storageClassName: {{ quote . }}
      {{- end }}
  {{- end }}
{{- end }}

{{- define "minfs.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ (first .).Release.Name }}-{{ last . }}
  labels: {{- include "minfs.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "minfs.selector" . | nindent 6 }}
{{- end }}

{{/* The end of the container of a gateway or a console, and the volumes of its pod. */}}
{{- define "minfs.gatewayVolumes" }}
    volumeMounts:
      {{- include "minfs.securityMount" . | indent 6 }}
      {{- include "minfs.withFiles" (list . "volumeMounts") | indent 6 }}
volumes:
  {{- if include "minfs.generates" . }}
  {{- include "minfs.issuerVolumes" (list . "s3") | nindent 2 }}
  {{- else if ne (include "minfs.tls" .) "off" }}
  - name: security
    secret:
      secretName: {{ .Release.Name }}-s3
      defaultMode: 288 # 0440
  {{- end }}
  {{- include "minfs.withFiles" (list . "volumes") | indent 2 }}
{{- end }}
