{{- /* Refuses what values.schema.json cannot explain, and upgrades that would stop a cluster or hide its files. */}}
{{- $tls := include "minfs.tls" . }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" .Release.Name) }}
{{- fail "the name of the release begins the names of hosts: use a letter, and then up to 39 letters, digits and dashes" }}
{{- end }}
{{- if eq .Values.mode "standalone" }}
{{- if or (ne $tls "off") .Values.metaservers.config }}
{{- fail "tls and metaservers.config need mode=cluster. A single server gets TLS with standalone.network" }}
{{- end }}
{{- end }}
{{- if and .Values.standalone.network (eq .Values.mode "cluster") }}
{{- fail "standalone.network needs mode=standalone: a cluster is secured with tls" }}
{{- end }}
{{- if and .Values.signOn (eq .Values.mode "cluster") (eq $tls "off") }}
{{- fail "signOn needs tls in a cluster" }}
{{- end }}
{{- range list "raft.peers" "security.tls" "security.dir" "server.grpc_port" "database.dir" "monitoring.port" }}
{{- $path := splitList "." . }}
{{- if hasKey (get $.Values.metaservers.config (first $path) | default dict) (last $path) }}
{{- fail (printf "metaservers.config.%s is set by the chart" .) }}
{{- end }}
{{- end }}

{{- $server := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $meta := lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-meta") }}
{{- if ternary $server $meta (eq .Values.mode "cluster") }}
{{- fail "mode cannot change: the new servers would have no files. Keep it (--reuse-values), or install another release" }}
{{- end }}
{{- if $meta }}
{{- if ne (int $meta.spec.replicas) (int .Values.metaservers.replicas) }}
{{- fail (printf "metaservers.replicas cannot change: the cluster has %d members" (int $meta.spec.replicas)) }}
{{- end }}
{{- $before := dig "metadata" "annotations" "minfs/tls" $tls $meta }}
{{- if and (ne $before $tls) (not (has "optional" (list $before $tls))) }}
{{- fail (printf "tls cannot go from %s to %s in one step: upgrade with tls=optional first" $before $tls) }}
{{- end }}
{{- end }}
