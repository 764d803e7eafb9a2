{{/* The name of the StatefulSet and the Service, with which all other names begin. */}}
{{- define "stentor.name" -}}
{{- $chart := .Values.nameOverride | default .Chart.Name }}
{{- $joined := contains $chart .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $chart) }}
{{- .Values.fullnameOverride | default $joined }}
{{- end }}

{{/* Takes (list $ SUFFIX), and returns the host name of that Service. */}}
{{- define "stentor.host" -}}
{{- $ := first . -}}
{{ include "stentor.name" $ }}{{ last . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
{{- end }}

{{/* The domain of the members' host names. */}}
{{- define "stentor.domain" -}}
{{ include "stentor.host" (list . "-headless") }}
{{- end }}

{{- define "stentor.clientScheme" -}}
{{ ternary "https" "http" .Values.tls.clients }}
{{- end }}

{{- define "stentor.peerScheme" -}}
{{ ternary "https" "http" .Values.tls.members }}
{{- end }}

{{/* The URL of the members' Service. */}}
{{- define "stentor.endpoint" -}}
{{ include "stentor.clientScheme" . }}://{{ include "stentor.host" (list . "") }}:2379
{{- end }}

{{/* The members that there should be, in the form of --initial-cluster. */}}
{{- define "stentor.members" -}}
{{- range $number := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "stentor.name" $) $number }}
{{- if $number }},{{ end }}{{ $pod }}={{ include "stentor.peerScheme" $ }}://{{ $pod }}.{{ include "stentor.domain" $ }}:2380
{{- end }}
{{- end }}

{{/* The name of the secret with the certificates. Empty if nothing uses TLS. */}}
{{- define "stentor.tlsSecret" -}}
{{- if or .Values.tls.clients (and .Values.tls.members (not .Values.journal.secret)) }}
{{- .Values.tls.secret | default (printf "%s-tls" (include "stentor.name" .)) }}
{{- end }}
{{- end }}

{{- define "stentor.journalCluster" -}}
{{ .Values.journal.cluster | default (printf "%s.%s" .Release.Namespace (include "stentor.name" .)) }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "stentor.selector" -}}
app.kubernetes.io/name: {{ (first .).Values.nameOverride | default (first .).Chart.Name | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Takes (list $ COMPONENT SUFFIX). Ends within `labels`. */}}
{{- define "stentor.metadata" -}}
{{- $ := first . -}}
name: {{ include "stentor.name" $ }}{{ last . }}
namespace: {{ $.Release.Namespace | quote }}
{{- $own := include "stentor.selector" (initial .) | fromYaml }}
{{- $release := dict "app.kubernetes.io/version" $.Chart.AppVersion "app.kubernetes.io/managed-by" $.Release.Service }}
labels: {{- merge $own $release $.Values.commonLabels | toYaml | nindent 2 }}
{{- end }}

{{/* Takes (list $ COMPONENT). The labels of the selector win over those in the values. */}}
{{- define "stentor.podLabels" -}}
{{- $ := first . -}}
{{ merge (include "stentor.selector" . | fromYaml) $.Values.podLabels $.Values.commonLabels | toYaml }}
{{- end }}

{{/* Turns the value `flags` into arguments. */}}
{{- define "stentor.flags" -}}
{{- range $name, $value := . }}
{{- if regexMatch "^(name|data-dir|wal-dir|config-file|force-new-cluster|source|journal(-cluster)?|initial-(cluster|advertise|root).*|(data|discard)-generation|listen-.*|cert-dir|allow-(clients|members)-without-cert|snapshot-(dir|interval|retention))$" $name }}
{{- fail (printf "the chart manages the flag %s: remove it from `flags`" $name) }}
{{- end }}
{{- /* Helm reads numbers as floats, and would print large ones with an exponent. */}}
- {{ printf "--%s=%v" $name (kindIs "float64" $value | ternary (int64 $value) $value) | quote }}
{{- end }}
{{- end }}

{{/* The parts that all pods share. Takes (list $ VALUES). */}}
{{- define "stentor.pod" -}}
{{- $ := first . -}}
automountServiceAccountToken: false
{{- /* They would set variables such as STENTOR_PORT, which the server takes for flags. */}}
enableServiceLinks: false
securityContext: {{- toYaml $.Values.podSecurityContext | nindent 2 }}
{{- with concat ($.Values.global.imagePullSecrets | default list) $.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  {{- /* Other charts take both forms in `global`. */}}
  - {{ kindIs "map" . | ternary . (dict "name" .) | toJson }}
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
{{- $registry := $.Values.global.imageRegistry | default $image.registry -}}
image: {{ printf "%s:%s" (list $registry $repository | compact | join "/") ($image.tag | default $.Chart.AppVersion) | quote }}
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
name: stentor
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

{{/* Takes the values of a volume. */}}
{{- define "stentor.claim" -}}
accessModes: [ReadWriteOnce]
resources:
  requests: {storage: {{ .size }}}
{{- with .className }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}
