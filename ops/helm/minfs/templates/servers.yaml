{{- /* The MetaServers and the DataServers of a cluster. */}}
{{- if eq .Values.mode "cluster" }}
{{- $tls := include "minfs.tls" . -}}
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
      {{- if $isMeta }}
      annotations: { checksum/config: {{ include "minfs.config" $ | sha256sum | quote }} }
      {{- end }}
    spec:
      {{- include "minfs.pod" $c | nindent 6 }}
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
            {{- if ne $tls "off" }}
            # All pods have the same volume, but each sees only its own directory. A changed secret needs a new pod.
            - { name: security, mountPath: /etc/minfs/security, subPathExpr: $(POD), readOnly: true }
            {{- end }}
      volumes:
        {{- include "minfs.encryption" (list $ "volumes") | indent 8 }}
        {{- if $isMeta }}
        - { name: config, configMap: { name: {{ $name }} } }
        {{- end }}
        {{- if ne $tls "off" }}
        - name: security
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
