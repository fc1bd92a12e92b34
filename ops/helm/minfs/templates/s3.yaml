{{- $c := list . (ternary "s3" "server" (eq .Values.mode "cluster")) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{- include "minfs.labels" $c | nindent 4 }}
spec:
  type: {{ .Values.s3.serviceType }}
  selector: {{- include "minfs.selector" $c | nindent 4 }}
  ports:
    - { name: s3, port: 9000, targetPort: s3 }
    {{- if .Values.standalone.network }}
    - { name: relay, port: 9443, targetPort: relay }
    {{- end }}
{{- if not .Values.s3.existingSecret }}
{{- $former := lookup "v1" "Secret" .Release.Namespace (include "minfs.keySecret" .) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "minfs.keySecret" . }}
  labels: {{- include "minfs.labels" $c | nindent 4 }}
data:
  accessKey: {{ dig "data" "accessKey" (b64enc "admin") $former | quote }}
  secretKey: {{ dig "data" "secretKey" (randAlphaNum 40 | b64enc) $former | quote }}
{{- end }}
