{{- /* Says which pods reach the MetaServers and the DataServers. */}}
{{- if and (eq .Values.mode "cluster") (dig "networkPolicy" "enabled" true .Values.AsMap) }}
{{- $clients := dig "networkPolicy" "clients" list .Values.AsMap }}
{{- range $component := list "meta" "data" }}
{{- $c := list $ $component }}
{{- $isMeta := eq $component "meta" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-{{ $component }}
  labels: {{- include "minfs.labels" $c | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "minfs.selector" $c | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The second port serves old clients, if it is configured.
    - ports: [{ port: {{ ternary 9090 8001 $isMeta }} }, { port: {{ ternary 11090 10001 $isMeta }} }]
      {{- /* A release with another value of tls may be older than this policy, and have clients that it does not list. */}}
      {{- if or $clients (include "minfs.generates" $) }}
      from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: minfs, app.kubernetes.io/instance: {{ quote $.Release.Name }} }
        - namespaceSelector: {}
          podSelector:
            matchLabels: { app.kubernetes.io/name: minfs-csi }
        {{- range $clients }}
        - {{ toJson . }}
        {{- end }}
      {{- end }}
    {{- if $isMeta }}
    - ports: [{ port: 10090 }]
      from:
        - podSelector:
            matchLabels: {{- include "minfs.selector" $c | nindent 14 }}
    {{- end }}
    # Metrics and health checks.
    - ports: [{ port: {{ ternary 12090 11001 $isMeta }} }]
{{- end }}
{{- end }}
