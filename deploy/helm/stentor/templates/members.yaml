{{- if not .Values.journal.secret }}
{{- include "stentor.check" . }}
{{- $name := include "stentor.name" . }}
{{- $domain := include "stentor.domain" . }}
{{- $scheme := include "stentor.scheme" . }}
{{- $selector := include "stentor.selector" (list . "member") }}
{{- $cluster := list }}
{{- range until (int .Values.replicas) }}
{{- $cluster = append $cluster (printf "%s-%d=%s://%s-%d.%s:2380" $name . $scheme $name . $domain) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "stentor.metadata" (list . "member" "") | nindent 2 }}
  annotations:
    stentor/data-generation: {{ quote .Values.dataGeneration }}
    {{- with .Values.forceNewCluster }}
    stentor/forced: {{ . }}
    {{- end }}
spec:
  {{- with .Values.forceNewCluster }}
  replicas: 1
  ordinals: {start: {{ splitList "-" . | last }}}
  {{- else }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  serviceName: {{ $name }}-members
  # No member is ready before the others run.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- $selector | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: stentor
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "stentor.pod" (list . .Values) | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromYaml $selector)) }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 12 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
      containers:
        - {{ include "stentor.container" (list . .Values) | indent 10 | trim }}
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/stentor/data-{{ .Values.dataGeneration }}
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
            - --initial-advertise-peer-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2380
            - --initial-cluster={{ join "," $cluster }}
            - --initial-cluster-state=auto
            {{- if .Values.tls.enabled }}
            - --cert-dir=/etc/stentor/tls
            # The certificate has a wildcard name, and a pod connects before DNS has its address.
            - --peer-skip-client-san-verification
            {{- end }}
            {{- if .Values.backups.enabled }}
            - --snapshot-dir=/var/backups/stentor
            - --snapshot-interval={{ .Values.backups.interval }}
            - --snapshot-retention={{ int .Values.backups.retention }}
            {{- end }}
            {{- if .Values.forceNewCluster }}
            - --force-new-cluster
            {{- end }}
            {{- with include "stentor.flags" .Values.flags }}{{ trim . | nindent 12 }}{{ end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if .Values.tls.enabled }}
            # For `kubectl exec POD -- stentorctl`.
            - {name: ETCDCTL_CERT_DIR, value: /etc/stentor/tls}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          volumeMounts:
            - {name: data, mountPath: /var/lib/stentor}
            {{- if .Values.backups.enabled }}
            - {name: backups, mountPath: /var/backups/stentor}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/stentor/tls, readOnly: true}
            {{- end }}
        {{- with .Values.extraContainers }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- if or .Values.tls.enabled .Values.extraVolumes }}
      volumes:
        {{- if .Values.tls.enabled }}{{ include "stentor.tlsVolume" . | nindent 8 }}{{ end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        annotations:
          # Kubernetes refuses changes here, so this also protects those who apply the output of `helm template`.
          stentor/membership: {{ include "stentor.membership" . }}
      spec: {{- include "stentor.claim" .Values.storage | nindent 8 }}
    {{- if .Values.backups.enabled }}
    - metadata:
        name: backups
      spec: {{- include "stentor.claim" .Values.backups | nindent 8 }}
    {{- end }}
---
# Gives each member its host name.
apiVersion: v1
kind: Service
metadata: {{- include "stentor.metadata" (list . "member" "-members") | nindent 2 }}
spec:
  clusterIP: None
  # Members must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "stentor.metadata" (list . "member" "") | nindent 2 }}
spec:
  # Five members then survive a failure during maintenance.
  minAvailable: {{ sub .Values.replicas 1 }}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
{{- end }}
