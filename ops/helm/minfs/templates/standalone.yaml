{{- if eq .Values.mode "standalone" }}
{{- $volumes := list "data" }}
{{- range untilStep 2 (int (add1 (.Values.standalone.disks | default 1))) 1 }}
{{- $volumes = append $volumes (print "data" .) }}
{{- end }}
{{- $hasConsole := dig "console" "enabled" false .Values.AsMap }}
{{- $c := list . "server" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "minfs.labels" $c | nindent 4 }}
spec:
  replicas: 1
  serviceName: {{ .Release.Name | quote }}
  # Else an upgrade could not replace a pod that does not start.
  podManagementPolicy: Parallel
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
          command: [minfs, server]
          args:
            {{- range $volumes }}
            - --data=/{{ . }}
            {{- end }}
            - --s3=:9000
            {{- if not $hasConsole }}
            - --console=off
            {{- end }}
            {{- range .Values.standalone.network }}
            - {{ print "--network=" . | quote }}
            {{- end }}
            {{- range .Values.s3.domains }}
            - {{ print "--domain=" . | quote }}
            {{- end }}
            {{- include "minfs.withFiles" (list $ "args") | indent 12 }}
          env: {{- include "minfs.s3Env" . | nindent 12 }}
            {{- include "minfs.encryption" (list $ "env") | indent 12 }}
          ports:
            - { name: s3, containerPort: 9000 }
            {{- if .Values.standalone.network }}
            - { name: relay, containerPort: 9443 }
            {{- end }}
            - { name: monitoring, containerPort: 12000 }
            {{- if $hasConsole }}
            - { name: console, containerPort: 13000 }
            {{- end }}
          resources: {{ toJson .Values.standalone.resources }}
          volumeMounts:
            {{- range $volumes }}
            - { name: {{ . }}, mountPath: /{{ . }} }
            {{- end }}
            {{- include "minfs.encryption" (list $ "volumeMounts") | indent 12 }}
            {{- include "minfs.withFiles" (list $ "volumeMounts") | indent 12 }}
      volumes: {{- include "minfs.encryption" (list $ "volumes") | indent 8 }}
        {{- include "minfs.withFiles" (list $ "volumes") | indent 8 }}
  {{- include "minfs.claim" (concat (list . .Values.standalone.storage) $volumes) | nindent 2 }}
{{- end }}
