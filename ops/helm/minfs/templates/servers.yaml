{{- /* The MetaServers and the DataServers of a cluster. */}}
{{- if eq .Values.mode "cluster" }}
{{- $tls := .Values.tls | default "off" }}
{{- $hasOwnSecrets := has $tls (list "optional" "required") -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-meta
  labels: {{- include "minfs.labels" (list . "meta") | nindent 4 }}
data:
  config.yaml: | {{- include "minfs.config" . | nindent 4 }}
{{- range $component, $values := dict "meta" .Values.metaservers "data" .Values.dataservers }}
{{- $c := list $ $component }}
{{- $name := print $.Release.Name "-" $component }}
{{- $isMeta := eq $component "meta" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "minfs.labels" $c | nindent 4 }}
spec:
  clusterIP: None
  # The servers must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "minfs.selector" $c | nindent 4 }}
  ports:
    - { name: grpc, port: {{ ternary 9090 8001 $isMeta }} }
---
{{ include "minfs.budget" $c }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "minfs.labels" $c | nindent 4 }}
  annotations: { minfs/tls: {{ quote $tls }} }
spec:
  replicas: {{ $values.replicas }}
  serviceName: {{ $name }}
  # A cluster forms only when all MetaServers run. An update still replaces one pod after the other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "minfs.selector" $c | nindent 6 }}
  template:
    metadata:
      labels: {{- include "minfs.labels" $c | nindent 8 }}
      annotations:
        {{- if $isMeta }}
        checksum/config: {{ include "minfs.config" $ | sha256sum | quote }}
        {{- end }}
        kubectl.kubernetes.io/default-container: {{ $component }}
    spec:
      {{- include "minfs.pod" $c | nindent 6 }}
      {{- if $hasOwnSecrets }}
      # The pods of a StatefulSet all get the same secrets, and a `subPath` of them would not follow a renewal. So a sidecar copies this
      # pod's certificate to a volume of its own. The server sees no key of another one.
      initContainers:
        {{- range $follows := list false true }}
        - {{- include "minfs.unprivileged" (list $ (ternary "renewals" "certificate" $follows)) | nindent 10 }}
          command: [minfs, security, copy, /secrets/$(POD), /copy{{ if $follows }}, --follow{{ end }}]
          {{- if $follows }}
          restartPolicy: Always
          {{- end }}
          env: [{ name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }]
          resources: { requests: { cpu: 1m, memory: 16Mi }, limits: {{ toJson ($values.resources.limits | default dict) }} }
          volumeMounts: [{ name: secrets, mountPath: /secrets, readOnly: true }, { name: security, mountPath: /copy }]
        {{- end }}
      {{- end }}
      containers:
        - {{- include "minfs.container" $c | nindent 10 }}
          {{- if $isMeta }}
          command: [metaserver]
          args: [--config=/etc/minfs/config/config.yaml, --node-id=$(POD), --data-dir=/data, --bootstrap]
          ports:
            - { name: grpc, containerPort: 9090 }
            - { name: raft, containerPort: 10090 }
            - { name: monitoring, containerPort: 12090 }
          {{- else }}
          command: [dataserver]
          args:
            - --id=$(POD)
            - --data-dir=/data
            - --advertise=$(POD).{{ include "minfs.domain" $c }}:8001
            - --metaserver=$(MINFS_SERVER)
            {{- range $values.args }}
            - {{ quote . }}
            {{- end }}
          ports:
            - { name: grpc, containerPort: 8001 }
            - { name: monitoring, containerPort: 11001 }
          {{- end }}
          env:
            {{- include "minfs.clusterEnv" $ | nindent 12 }}
            {{- include "minfs.encryption" (list $ "env") | indent 12 }}
            {{- with $.Values.trustedNetworks }}
            - { name: MINFS_TRUSTED_NETWORKS, value: {{ join "," . | quote }} }
            {{- end }}
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - { name: data, mountPath: /data }
            {{- include "minfs.encryption" (list $ "volumeMounts") | indent 12 }}
            {{- if $isMeta }}
            - { name: config, mountPath: /etc/minfs/config, readOnly: true }
            {{- end }}
            {{- include "minfs.securityMount" $ | indent 12 }}
      volumes:
        {{- include "minfs.encryption" (list $ "volumes") | indent 8 }}
        {{- if $isMeta }}
        - { name: config, configMap: { name: {{ $name }} } }
        {{- end }}
        {{- if include "minfs.generates" $ }}
        {{- include "minfs.issuerVolumes" $c | nindent 8 }}
        {{- else if $hasOwnSecrets }}
        - { name: security, emptyDir: { medium: Memory } }
        - name: secrets
          projected:
            defaultMode: 288 # 0440
            sources:
              {{- range $i := until (int $values.replicas) }}
              {{- $pod := printf "%s-%d" $name $i }}
              - secret:
                  name: {{ $pod }}
                  items:
                    {{- range list "ca.pem" "node.pem" "node.key" (ternary "secrets.key" "" $isMeta) | compact }}
                    - { key: {{ . }}, path: {{ $pod }}/{{ . }} }
                    {{- end }}
              - secret: { name: {{ $pod }}, optional: true, items: [{ key: crl.pem, path: {{ $pod }}/crl.pem }] }
              {{- end }}
        {{- end }}
  {{- include "minfs.claim" (list $ $values.storage) | nindent 2 }}
{{- end }}
{{- end }}
