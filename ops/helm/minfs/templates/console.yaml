{{- if dig "console" "enabled" false .Values.AsMap }}
{{- $c := list . (ternary "console" "server" (eq .Values.mode "cluster")) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-console
  labels: {{- include "minfs.labels" $c | nindent 4 }}
spec:
  type: {{ .Values.console.serviceType | default "ClusterIP" }}
  selector: {{- include "minfs.selector" $c | nindent 4 }}
  ports:
    - { name: console, port: 13000, targetPort: console }
{{- if eq .Values.mode "cluster" }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-console
  labels: {{- include "minfs.labels" $c | nindent 4 }}
spec:
  replicas: {{ .Values.console.replicas | default 1 }}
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
          command: [minfs, console]
          args:
            - --listen=:13000
            {{- include "minfs.withFiles" (list $ "consoleArgs") | indent 12 }}
          env:
            {{- include "minfs.clusterEnv" . | nindent 12 }}
            {{- include "minfs.s3Env" . | nindent 12 }}
          ports:
            - { name: console, containerPort: 13000 }
          resources: {{ toJson .Values.console.resources }}
      {{- include "minfs.gatewayVolumes" . | nindent 6 }}
{{- end }}
{{- end }}
