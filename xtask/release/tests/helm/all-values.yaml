# For helm.sh: sets the values that it doesn't run.
image: {repository: registry.example/stentor, tag: "1", pullSecrets: [registry]}
replicas: 5
tls: {secret: certificates}
storage: {size: 1Ti, className: fast}
backups: {interval: 6h, retention: 0, className: cheap}
flags: {ui: false, auto-compaction-retention: null}
antiAffinity: preferred
nodeSelector: &labels {team: storage}
tolerations: &tolerations [{key: dedicated, operator: Exists}]
priorityClassName: important
podAnnotations: *labels
serviceAccountName: uploader
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
extraContainers:
  - name: upload
    image: registry.example/upload
    volumeMounts:
      - {name: backups, mountPath: /backups, readOnly: true}
      - {name: scratch, mountPath: /tmp}
extraVolumes: [{name: scratch, emptyDir: {}}]
relays:
  replicas: 2
  loginSecret: login
  flags: {prefix: /app/}
  nodeSelector: *labels
  tolerations: *tolerations
  priorityClassName: important
  podAnnotations: *labels
monitoring: {podMonitor: true, prometheusRule: true, labels: *labels}
