{{/* The labels that select a component's pods. Argument: the component. */}}
{{- define "zoofleet.selector" -}}
app.kubernetes.io/name: zoofleet
app.kubernetes.io/component: {{ . }}
{{- end }}

{{/* A resource's name, namespace and labels. Argument: (list $ NAME). */}}
{{- define "zoofleet.metadata" -}}
{{- $root := first . -}}
name: {{ last . | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  app.kubernetes.io/name: zoofleet
  app.kubernetes.io/part-of: zoofleet
  app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{/* Argument: (list $ PROGRAM). */}}
{{- define "zoofleet.image" -}}
{{- $root := first . -}}
{{- with $root.Values.image -}}
image: {{ printf "%s/zoofleet-%s:%s" (.registry | default .mirror | default .defaultRegistry | default "") (last $) (.tag | default $root.Chart.AppVersion) | trimPrefix "/" | quote }}
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
{{- end }}

{{/* What all pods have in common. Argument: $. */}}
{{- define "zoofleet.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "zoofleet.container" -}}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The nodes that a pod may run on. Argument: the values of a scheduler, a pool or Redis. */}}
{{- define "zoofleet.placement" -}}
nodeSelector: {{ toJson .nodeSelector }}
tolerations: {{ toJson .tolerations }}
affinity: {{ toJson .affinity }}
{{- end }}

{{/* All pools by name, each merged with the defaults, as JSON. Argument: $. */}}
{{- define "zoofleet.pools" -}}
{{- $pools := dict }}
{{- range $name, $own := .Values.pools }}
{{- $pool := mergeOverwrite (deepCopy $.Values.worker) (deepCopy $own) }}
{{- $_ := set $pool "deployment" (eq $name "default" | ternary "zoofleet-worker" (print "zoofleet-worker-" $name)) }}
{{- $_ := set $pool "scaled" (and $.Values.keda.enabled $pool.autoscaling.enabled) }}
{{- $_ := set $pools $name $pool }}
{{- end }}
{{- toJson $pools }}
{{- end }}

{{/* The variables that secure a scheduler or a worker. Argument: $. */}}
{{- define "zoofleet.securitySettings" -}}
{{- if .Values.tls.enabled -}}
ZOOFLEET_TLS_CERTIFICATE: /tls/tls.crt
ZOOFLEET_TLS_KEY: /tls/tls.key
ZOOFLEET_TLS_CA: /tls/ca.crt
{{- else -}}
ZOOFLEET_INSECURE: "1"
{{- end }}
{{- if (.Values.tokens).existingSecret }}
ZOOFLEET_TOKENS_FILE: /tokens/tokens
ZOOFLEET_TOKEN_FILE: /tokens/cluster.token
{{- else if .Values.tls.enabled }}
ZOOFLEET_TLS_CLIENT_CA: /tls/ca.crt
ZOOFLEET_TOKENS_FILE: /callers/callers
{{- end }}
{{- end }}

{{/* The mounts of the files that those variables name. Argument: $. */}}
{{- define "zoofleet.securityMounts" }}
{{- if .Values.tls.enabled }}
- {name: tls, mountPath: /tls, readOnly: true}
{{- if not (.Values.tokens).existingSecret }}
- {name: callers, mountPath: /callers, readOnly: true}
{{- end }}
{{- end }}
{{- include "zoofleet.tokensMount" . }}
{{- end }}

{{/* The volumes of those mounts. Argument: (list $ PROGRAM). */}}
{{- define "zoofleet.securityVolumes" }}
{{- $root := first . }}
{{- if $root.Values.tls.enabled }}
- name: tls
  secret: {secretName: zoofleet-{{ last . }}-tls, defaultMode: 0440}
{{- if not ($root.Values.tokens).existingSecret }}
- name: callers
  configMap: {name: zoofleet-callers}
{{- end }}
{{- end }}
{{- include "zoofleet.tokensVolume" $root }}
{{- end }}

{{/* Empty without tokens. Argument: $. */}}
{{- define "zoofleet.tokensMount" }}
{{- if (.Values.tokens).existingSecret }}
- {name: tokens, mountPath: /tokens, readOnly: true}
{{- end }}
{{- end }}

{{/* Empty without tokens. The keys are listed so that the pod's events name a missing one. Argument: $. */}}
{{- define "zoofleet.tokensVolume" }}
{{- with (.Values.tokens).existingSecret }}
- name: tokens
  secret:
    secretName: {{ quote . }}
    defaultMode: 0440
    items: [{key: tokens, path: tokens}, {key: cluster.token, path: cluster.token}]
{{- end }}
{{- end }}

{{/* Settings as a ConfigMap's data. toJson keeps large numbers out of scientific notation. Argument: the settings. */}}
{{- define "zoofleet.data" -}}
{{- range $name, $value := . }}
{{- if kindIs "slice" $value }}
{{- $value = join " " $value }}
{{- else if and (kindIs "bool" $value) (hasPrefix "ZOOFLEET_" $name) }}
{{- /* YAML reads an unquoted yes as true, which not every setting accepts. */}}
{{- $value = ternary "yes" "no" $value }}
{{- else if not (kindIs "string" $value) }}
{{- $value = toJson $value }}
{{- end }}
{{ $name }}: {{ quote $value }}
{{- end }}
{{- end }}

{{/* Adds prefixes to a setting, in place. Argument: (list SETTINGS NAME PREFIXES). */}}
{{- define "zoofleet.addPrefixes" -}}
{{- with last . }}
{{- $_ := set (first $) (index $ 1) (append . (get (first $) (index $ 1) | join " ") | compact) }}
{{- end }}
{{- end }}

{{/* The variables of a client in the cluster, whose credentials are in /tls and /tokens. Argument: $. */}}
{{- define "zoofleet.clientEnv" -}}
- {name: ZOOFLEET_ADDRESS, value: "zoofleet:50051"}
{{- if .Values.tls.enabled }}
- {name: ZOOFLEET_TLS_CERTIFICATE, value: /tls/tls.crt}
- {name: ZOOFLEET_TLS_KEY, value: /tls/tls.key}
- {name: ZOOFLEET_TLS_CA, value: /tls/ca.crt}
{{- end }}
{{- if (.Values.tokens).existingSecret }}
- {name: ZOOFLEET_TOKEN_FILE, value: /tokens/cluster.token}
{{- if not .Values.tls.enabled }}
- {name: ZOOFLEET_INSECURE, value: "1"}
{{- end }}
{{- end }}
{{- end }}

{{/* A share of a Kubernetes quantity, in bytes. Argument: (list QUANTITY PERCENT). */}}
{{- define "zoofleet.percent" -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $text := toString (first .) }}
{{- $unit := regexFind "[A-Za-z]*$" $text }}
{{- if not (hasKey $units $unit) }}
{{- fail (printf "%s is not a size; accepted: a number of bytes, or one with k, M, G, T, Ki, Mi, Gi or Ti" $text) }}
{{- end }}
{{- divf (mulf (trimSuffix $unit $text) (get $units $unit) (last .)) 100 | int64 }}
{{- end }}

{{/* A volume claim's spec. Argument: (list VALUES ACCESS_MODE). */}}
{{- define "zoofleet.claim" -}}
accessModes: [{{ last . }}]
{{- with (first .).storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ (first .).size }}
{{- end }}

{{/* The Secret with Redis's password; empty for an insecure embedded Redis, which has none. Argument: $. */}}
{{- define "zoofleet.redisSecret" -}}
{{- .Values.redis.existingSecret | default (.Values.insecure | ternary "" "zoofleet-redis-password") }}
{{- end }}

{{/* The seconds in a duration such as 30 or 1m30s. */}}
{{- define "zoofleet.seconds" }}
{{- $total := 0 }}
{{- range regexFindAll "[0-9.]+[smh]?" (toString .) -1 }}
{{- $total = addf $total (mulf (trimAll "smh" .) (get (dict "m" 60 "h" 3600) (trunc -1 .) | default 1)) }}
{{- end }}
{{- $total }}
{{- end }}

{{/* The pod label that AKS's workload identity needs, if it is used. Argument: a service account's annotations. */}}
{{- define "zoofleet.identityLabels" -}}
{{- if hasKey (. | default dict) "azure.workload.identity/client-id" -}}
azure.workload.identity/use: "true"
{{- end }}
{{- end }}
