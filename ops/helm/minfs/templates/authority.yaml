{{- /* The CA from which each pod issues its own certificate, and the MetaServers' secrets.key. */}}
{{- if and (include "minfs.generates" .) (not .Values.caSecret) }}
{{- $name := include "minfs.caSecret" . }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $data }}
{{- $ca := genCAWithKey (printf "MinFS cluster CA %s" (randAlphaNum 8)) 36500 (genPrivateKey "ecdsa") }}
{{- $data = dict "ca.pem" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) "secrets.key" (randBytes 32) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "minfs.labels" (list . "meta") | nindent 4 }}
  # The volumes outlive the release, and the users' keys on them work only with this secrets.key.
  annotations: { helm.sh/resource-policy: keep }
# `helm template` cannot look the secret up, and generates another one. Kubernetes must refuse that one.
immutable: true
data: {{- toYaml $data | nindent 2 }}
{{- end }}
