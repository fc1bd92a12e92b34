{{- if eq .Values.mode "cluster" }}
{{- $c := list . "s3" -}}
{{ include "minfs.budget" $c }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-s3
  labels: {{- include "minfs.labels" $c | nindent 4 }}
spec:
  replicas: {{ .Values.gateways.replicas }}
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels: {{- include "minfs.selector" $c | nindent 6 }}
  template:
    metadata:
      labels: {{- include "minfs.labels" $c | nindent 8 }}
      annotations: {{- include "minfs.withFiles" (list $ "annotations") | indent 8 }}
    spec:
      {{- include "minfs.pod" $c | nindent 6 }}
      containers:
        - {{- include "minfs.container" $c | nindent 10 }}
          command: [minfs, s3]
          args:
            - --listen=:9000
            {{- range .Values.s3.domains }}
            - {{ print "--domain=" . | quote }}
            {{- end }}
            {{- include "minfs.withFiles" (list $ "args") | indent 12 }}
          env:
            {{- include "minfs.clusterEnv" . | nindent 12 }}
            {{- include "minfs.s3Env" . | nindent 12 }}
          ports:
            - { name: s3, containerPort: 9000 }
            - { name: monitoring, containerPort: 12000 }
          resources: {{ toJson .Values.gateways.resources }}
          # New connections come until every node knows that this pod ends.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
      {{- include "minfs.gatewayVolumes" . | nindent 6 }}
{{- end }}
