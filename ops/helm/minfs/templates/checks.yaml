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
{{- if and (eq .Values.mode "cluster") (eq $tls "off") .Release.IsInstall (not .Values.trustedNetworks) }}
{{- fail "tls=off needs trustedNetworks, such as {10.244.0.0/16} for the pods' network: everybody in them can read, change and delete all files. Leave tls out to get a secured cluster" }}
{{- end }}
{{- if and .Values.trustedNetworks (or (eq .Values.mode "standalone") (include "minfs.generates" .)) }}
{{- fail "trustedNetworks needs mode=cluster and tls=off" }}
{{- end }}
{{- range list "raft.peers" "security.tls" "security.trusted_networks" "security.dir" "server.grpc_port" "database.dir" "monitoring.port" }}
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
{{- $wanted := .Values.tls | default "off" }}
{{- $before := dig "metadata" "annotations" "minfs/tls" (ternary "off" $wanted (eq $wanted "generated")) $meta }}
{{- if eq $before $wanted }}
{{- else if has "generated" (list $before $wanted) }}
{{- fail (printf "this release runs with tls=%s, and cannot change to tls=%s: add --set tls=%s. See \"Kubernetes\" in docs/guides/install.md" $before $wanted $before) }}
{{- else if not (has "optional" (list $before $wanted)) }}
{{- fail (printf "tls cannot go from %s to %s in one step: upgrade with tls=optional first" $before $wanted) }}
{{- end }}
{{- if and (include "minfs.generates" .) (not (lookup "v1" "Secret" .Release.Namespace (include "minfs.caSecret" .))) }}
{{- fail (printf "the secret %s is missing, and the running servers would refuse a new CA: bring the secret back" (include "minfs.caSecret" .)) }}
{{- end }}
{{- end }}
