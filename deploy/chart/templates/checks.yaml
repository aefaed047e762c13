{{/* Rejects combinations of values that values.schema.json cannot describe. Renders nothing. */}}

{{- define "zoofleet.checkSettings" }}
{{- $known := index (.root.Files.Get "settings.yaml" | fromYaml) .program }}
{{- $managed := dict
  "^ZOOFLEET_(TLS_(CERTIFICATE|KEY|CA|CLIENT_CA|SERVER_NAME)|TOKENS_FILE|INSECURE|CALLERS)$" "use tls, clients or insecure"
  "^ZOOFLEET_REDIS_(URL|PASSWORD|PASSWORD_FILE)$" "use redis.existingSecret"
  "^ZOOFLEET_BLOB_URI$" "use blobStore.uri"
  "^ZOOFLEET_DEVICE$" "use the pool's gpu"
  "^ZOOFLEET_WORKER_POOL$" "use pools"
  "^ZOOFLEET_(.*_ADDRESS|SCHEDULER|WORKER_NAME)$" "remove it"
}}
{{- range $name, $_ := .settings }}
{{- if and (hasPrefix "ZOOFLEET_" $name) (not (has $name $known)) }}
{{- fail (printf "%s.settings: %s is not a setting of the %s; see docs/settings.md" $.path $name $.program) }}
{{- end }}
{{- range $pattern, $advice := $managed }}
{{- if regexMatch $pattern $name }}
{{- fail (printf "%s.settings: the chart manages %s; %s" $.path $name $advice) }}
{{- end }}
{{- end }}
{{- if and (hasSuffix "_GRACE" $name) (not (regexMatch "^([0-9]+([.][0-9]+)?|([0-9]+([.][0-9]+)?[smh])+)$" (toString $_))) }}
{{- fail (printf "%s.settings: %s is %v; accepted: a number of seconds, or a value such as 2m or 1m30s" $.path $name $_) }}
{{- end }}
{{- end }}
{{- end }}

{{- with .Values }}
{{- if and .loadBalancer.enabled (not .tls.enabled) }}
{{- fail "loadBalancer.enabled would publish a cluster without authentication; set tls.enabled=true" }}
{{- end }}
{{- if not (or .tls.enabled .insecure) }}
{{- fail "tls.enabled=false gives whoever reaches the pods full access; set insecure=true to accept that" }}
{{- end }}
{{- if and .tls.enabled .insecure }}
{{- fail "insecure=true contradicts tls.enabled=true; set only one of them" }}
{{- end }}
{{- if not (or .redis.embedded .redis.existingSecret) }}
{{- fail "redis.embedded=false needs redis.existingSecret, a Secret with the keys url and password" }}
{{- end }}
{{- if not (hasKey .pools .defaultPool) }}
{{- fail (printf "defaultPool is %q; accepted: %s" .defaultPool (keys .pools | sortAlpha | join ", ")) }}
{{- end }}
{{- range $name, $_ := .clients }}
{{- if hasPrefix "zoofleet" $name }}
{{- fail (printf "clients.%s: names that start with zoofleet are reserved for the cluster's own certificates" $name) }}
{{- end }}
{{- end }}
{{- include "zoofleet.checkSettings" (dict "root" $ "program" "scheduler" "path" "scheduler" "settings" .scheduler.settings) }}
{{- include "zoofleet.checkSettings" (dict "root" $ "program" "worker" "path" "worker" "settings" .worker.settings) }}
{{- end }}

{{- range $name, $pool := include "zoofleet.pools" . | fromJson }}
{{- include "zoofleet.checkSettings" (dict "root" $ "program" "worker" "path" (print "pools." $name) "settings" .settings) }}
{{- if gt .autoscaling.minReplicas .autoscaling.maxReplicas }}
{{- fail (printf "pools.%s: autoscaling.minReplicas (%v) exceeds maxReplicas (%v)" $name .autoscaling.minReplicas .autoscaling.maxReplicas) }}
{{- end }}
{{- if not (dig "limits" "cpu" "" .resources) }}
{{- fail (printf "pools.%s: resources.limits.cpu is required, because it sets the number of threads" $name) }}
{{- end }}
{{- range $resource, $_ := .resources.limits }}
{{- if hasPrefix "nvidia.com/" $resource }}
{{- fail (printf "pools.%s: set gpu=%s instead of a limit, so that the pool gets the CUDA image" $name $resource) }}
{{- end }}
{{- end }}
{{- end }}
