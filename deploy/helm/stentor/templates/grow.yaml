{{- if not (or .Values.journal.secret .Values.forceNewCluster .Values.takeover.abandon) }}
{{- /* A Job runs once and can't be changed, so each deployment needs a new name. docs/design/chart.md has the reasons. */}}
{{- $suffix := printf "-grow-%s" (randAlphaNum 5 | lower) }}
{{- $day := 86400 -}}
# Adds the members that `replicas` asks for, and never removes one.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "stentor.metadata" (list . "grow" $suffix) | nindent 2 }}
  annotations:
    # Argo CD would otherwise see the new name as a difference. It can't be a hook of Helm, which waits for the pods first.
    argocd.argoproj.io/hook: Sync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded
spec:
  # The Job keeps trying, so that a corrected secret takes effect, and so that it doesn't fail an upgrade of other values.
  backoffLimit: 1000
  activeDeadlineSeconds: {{ $day }}
  ttlSecondsAfterFinished: {{ $day }}
  template:
    metadata:
      labels: {{- include "stentor.podLabels" (list . "grow") | nindent 8 }}
    spec:
      {{- include "stentor.pod" (list . .Values) | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: grow
          {{- $resources := dict "requests" (dict "cpu" "10m" "memory" "32Mi") "limits" (dict "memory" "128Mi") }}
          {{- include "stentor.program" (list . (dict "resources" $resources)) | nindent 10 }}
          command: [stentorctl, member, set, --automatic]
          args:
            - {{ include "stentor.members" . | quote }}
            - --endpoints={{ include "stentor.endpoint" . }}
            {{- if .Values.auth.rootPassword.secret }}
            - --user=root
            - --password-file=/etc/stentor/auth/root-password
            {{- end }}
          env: {{- include "stentor.tlsEnv" . | indent 12 }}
          volumeMounts:
            {{- include "stentor.tlsMount" . | indent 12 }}
            {{- include "stentor.authMount" . | indent 12 }}
      volumes:
        {{- include "stentor.tlsVolume" . | indent 8 }}
        {{- include "stentor.authVolume" . | indent 8 }}
{{- end }}
