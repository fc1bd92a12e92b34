{{- with include "minfs.files" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-files
  labels: {{- include "minfs.labels" (list $ "s3") | nindent 4 }}
data: {{- . | indent 2 }}
{{- end }}
