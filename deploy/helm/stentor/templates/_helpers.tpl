{{/* Always contains "stentor", by which the alerts find their jobs. */}}
{{- define "stentor.name" -}}
{{ .Release.Name }}{{ if not (contains "stentor" .Release.Name) }}-stentor{{ end }}
{{- end }}

{{/* The domain of the members' host names. */}}
{{- define "stentor.domain" -}}
{{ include "stentor.name" . }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "stentor.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{- define "stentor.tlsSecret" -}}
{{ .Values.tls.secret | default (printf "%s-tls" (include "stentor.name" .)) }}
{{- end }}

{{- define "stentor.journalCluster" -}}
{{ .Values.journal.cluster | default (printf "%s.%s" .Release.Namespace (include "stentor.name" .)) }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "stentor.selector" -}}
app.kubernetes.io/name: stentor
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Takes (list $ COMPONENT SUFFIX). Ends within `labels`. */}}
{{- define "stentor.metadata" -}}
{{- $ := first . -}}
name: {{ include "stentor.name" $ }}{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "stentor.selector" (initial .) | nindent 2 }}
  app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $.Release.Service }}
{{- end }}

{{/* Turns the value `flags` into arguments. */}}
{{- define "stentor.flags" -}}
{{- range $name, $value := . }}
{{- if regexMatch "^(name|data-dir|wal-dir|config-file|force-new-cluster|source|journal(-cluster)?|initial-(cluster|advertise).*|listen-.*|cert-dir|snapshot-(dir|interval|retention))$" $name }}
{{- fail (printf "the chart manages the flag %s: remove it from `flags`" $name) }}
{{- end }}
{{- /* Helm reads numbers as floats, and would print large ones with an exponent. */}}
- {{ printf "--%s=%v" $name (kindIs "float64" $value | ternary (int64 $value) $value) | quote }}
{{- end }}
{{- end }}

{{/* The parts of a pod that members and relays share. Takes (list $ VALUES). */}}
{{- define "stentor.pod" -}}
{{- $ := first . -}}
automountServiceAccountToken: false
{{- /* They would set variables such as STENTOR_PORT, which the server takes for flags. */}}
enableServiceLinks: false
securityContext: {{- toYaml $.Values.podSecurityContext | nindent 2 }}
{{- with $.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- if $value }}
{{ toYaml (dict $key $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The parts that all containers with the server's image share. Takes (list $ VALUES). */}}
{{- define "stentor.program" -}}
{{- $ := first . -}}
{{- $image := $.Values.image -}}
{{- $repository := required "set image.repository: no image is published yet, so build one and push it to your registry" $image.repository -}}
name: stentor
image: {{ printf "%s:%s" $repository ($image.tag | default $.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
resources: {{- toYaml (last .).resources | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The parts of the container that members and relays share. Takes (list $ VALUES). */}}
{{- define "stentor.container" -}}
{{ include "stentor.program" . }}
{{- /* Opening a large store takes long. /livez succeeds while a member waits for others, where a restart wouldn't help. */}}
startupProbe:
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 2
  failureThreshold: 1800
livenessProbe:
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 2
{{- end }}

{{- define "stentor.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ include "stentor.tlsSecret" . | quote }}
    defaultMode: 0440
    {{- /* Leaves out a ca.key that was added by mistake. */}}
    items:
      - {key: ca.crt, path: ca.crt}
      - {key: tls.crt, path: tls.crt}
      - {key: tls.key, path: tls.key}
{{- end }}

{{/* Takes the values of a volume. */}}
{{- define "stentor.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests: {storage: {{ .size }}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* The values that the stored membership depends on. */}}
{{- define "stentor.membership" -}}
replicas={{ .Values.replicas }},tls.enabled={{ .Values.tls.enabled }}
{{- end }}

{{/* Refuses changes that would harm the cluster. `lookup` finds nothing in `helm template`. */}}
{{- define "stentor.check" -}}
{{- $name := include "stentor.name" . }}
{{- if gt (len $name) 52 }}
{{- fail (printf "the name %s is longer than the 52 characters that a StatefulSet may have: choose a shorter release name" $name) }}
{{- end }}
{{- if lookup "apps/v1" "Deployment" .Release.Namespace $name }}
{{- fail "this release keeps its data in a journal: set journal.secret again, or install a second release and restore a backup there" }}
{{- end }}
{{- range until 5 }}
{{- $claim := printf "data-%s-%d" $name . }}
{{- $was := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim | dig "metadata" "annotations" "stentor/membership" "" }}
{{- if and $was (ne $was (include "stentor.membership" $)) }}
{{- fail (printf "the volume %s belongs to a cluster with %s, which can't be changed: install a second release, and restore a backup there" $claim $was) }}
{{- end }}
{{- end }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $generation := $running | dig "metadata" "annotations" "stentor/data-generation" "1" | int }}
{{- if lt (int .Values.dataGeneration) $generation }}
{{- fail (printf "a lower dataGeneration would bring back the data from before a restore: set it to %d" $generation) }}
{{- end }}
{{- with .Values.forceNewCluster }}
{{- if not (regexMatch (printf "^%s-[0-%d]$" $name (sub $.Values.replicas 1)) .) }}
{{- fail (printf "forceNewCluster must be the pod of a member, such as %s-0" $name) }}
{{- end }}
{{- $forced := $running | dig "metadata" "annotations" "stentor/forced" "" }}
{{- if and $forced (ne $forced .) }}
{{- fail (printf "%s already continues alone: forcing %s too would make a second cluster" $forced .) }}
{{- end }}
{{- if and (not $forced) ($running | dig "status" "readyReplicas" 0) }}
{{- fail "a member is ready, so the cluster has a majority: remove forceNewCluster" }}
{{- end }}
{{- end }}
{{- end }}

{{/* The same for a cluster with a journal. */}}
{{- define "stentor.checkJournal" -}}
{{- $name := include "stentor.name" . }}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- fail "this release keeps its data on volumes, and would start empty with a journal: install a second release, and restore a backup there" }}
{{- end }}
{{- if or .Values.forceNewCluster (ne (int .Values.dataGeneration) 1) }}
{{- fail "forceNewCluster and dataGeneration don't apply to a journal: see docs/guides/postgresql.md" }}
{{- end }}
{{- $running := lookup "apps/v1" "Deployment" .Release.Namespace $name }}
{{- $was := $running | dig "metadata" "annotations" "stentor/journal-cluster" "" }}
{{- if and (ne $was (include "stentor.journalCluster" .)) ($running | dig "status" "replicas" 0) }}
{{- fail (printf "the members serve the cluster %s, and would serve two clusters during the update: scale the Deployment %s to 0 first" $was $name) }}
{{- end }}
{{- end }}
