{{/* The flags that say which member this is, and how it reaches the others. They need POD_NAME and MEMBERS. */}}
{{- define "stentor.placeArgs" -}}
{{- $clients := include "stentor.clientScheme" . }}
{{- $peers := include "stentor.peerScheme" . }}
{{- $domain := include "stentor.domain" . }}
- --name=$(POD_NAME)
- --data-dir=/var/lib/stentor/data-{{ .Values.dataGeneration }}
- --listen-client-urls={{ $clients }}://0.0.0.0:2379
- --listen-peer-urls={{ $peers }}://0.0.0.0:2380
- --listen-metrics-urls=http://0.0.0.0:2381
- --advertise-client-urls={{ $clients }}://$(POD_NAME).{{ $domain }}:2379
- --initial-advertise-peer-urls={{ $peers }}://$(POD_NAME).{{ $domain }}:2380
- --initial-cluster=$(MEMBERS)
{{- include "stentor.tlsArgs" . }}
{{- if .Values.tls.members }}
{{- /* The certificate has a wildcard name, and a pod connects before DNS has its address. */}}
- --peer-skip-client-san-verification
{{- else if .Values.tls.clients }}
- --allow-members-without-cert
{{- end }}
{{- end }}

{{/* All flags of a member but --initial-cluster-state. */}}
{{- define "stentor.memberArgs" -}}
{{- include "stentor.placeArgs" . }}
{{- include "stentor.authArgs" . }}
- --data-generation={{ .Values.dataGeneration }}
{{- with .Values.discardGeneration }}
- --discard-generation={{ . }}
{{- end }}
{{- if .Values.backups.enabled }}
- --snapshot-dir=/var/backups/stentor
- --snapshot-interval={{ .Values.backups.interval }}
- --snapshot-retention={{ int .Values.backups.retention }}
{{- end }}
{{- if .Values.forceNewCluster }}
- --force-new-cluster
{{- end }}
{{- include "stentor.flags" .Values.flags }}
{{- end }}

{{/* The variables and mounts of a container that has those flags. */}}
{{- define "stentor.memberEnvironment" -}}
env:
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  {{- /* Nothing in the pod's template depends on `replicas`, so a change of it restarts no member. */}}
  - name: MEMBERS
    valueFrom: {configMapKeyRef: {name: {{ include "stentor.name" . }}-members, key: members}}
  {{- include "stentor.tlsEnv" . | indent 2 }}
  {{- with .Values.extraEnvVars }}{{ toYaml . | nindent 2 }}{{ end }}
volumeMounts:
  - {name: data, mountPath: /var/lib/stentor}
  {{- if .Values.backups.enabled }}
  - {name: backups, mountPath: /var/backups/stentor}
  {{- end }}
  {{- include "stentor.tlsMount" . | indent 2 }}
  {{- include "stentor.authMount" . | indent 2 }}
  {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}
