# docs/guides/kubernetes.md explains how to install, upgrade and restore.

# As a subchart, this is the usual `condition` of the dependency. The chart itself doesn't read it.
enabled: true

# These apply to a parent chart and all of its subcharts.
global:
  # Replaces image.registry.
  imageRegistry: ""
  # Added to image.pullSecrets.
  imagePullSecrets: []

# The StatefulSet and the Service are called RELEASE-stentor, or RELEASE if that contains "stentor". nameOverride replaces
# the word "stentor" there, and fullnameOverride the whole name. Neither can be changed later.
nameOverride: ""
fullnameOverride: ""
# The DNS domain of the Kubernetes cluster. Can't be changed later.
clusterDomain: cluster.local
# Labels of all objects and pods, and of pods alone.
commonLabels: {}
podLabels: {}

image:
  # The host of the registry. Keep it out of `repository`, so that global.imageRegistry can replace it.
  registry: ""
  # Required. No image is published yet: build one, and push it to your registry.
  repository: ""
  # The chart's appVersion by default. May end in @sha256:DIGEST.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of secrets.
  pullSecrets: []

# Number of members: 1, 3, 5 or 7. Raise it to grow. BEFORE YOU LOWER IT, remove the members: see "Change the size" in the
# guide. With a journal: any number, at any time.
replicas: 3

# Keeps the data in PostgreSQL, and runs the members as a Deployment without volumes: see docs/guides/postgresql.md.
journal:
  # Secret whose key `url` has the connection string. Its other keys become files in /etc/stentor/journal.
  secret: ""
  # Name of the cluster in the database. By default NAMESPACE.NAME, with the name of the Deployment.
  cluster: ""
  # Creates an empty cluster during the installation, unless it exists. Set this ONLY FOR THE FIRST ONE: Argo CD repeats
  # the step at every sync, and would put an empty cluster into a database that is being restored.
  create: false

tls:
  # Encrypts the connections of clients.
  clients: true
  # With `clients`, admits only clients that have a certificate. Without this, set auth.rootPassword.
  clientCertificates: true
  # Encrypts the connections between members, and admits only members there. Without this, every pod that reaches a member
  # can read and change all data, even with authentication. Can't be changed later.
  members: true
  # Secret with ca.crt, tls.crt, tls.key and optionally ca.crl. By default the name of the StatefulSet plus -tls.
  # A certificate from another issuer, such as cert-manager, needs the common name stentor-member, the usages server and
  # client, the host names in the guide, and the address 127.0.0.1. Its CA must issue that name to nobody else.
  secret: ""

auth:
  # With this, the members serve nobody without a login. A cluster without keys or accounts gets this password for the user
  # root. In any other cluster, TURN AUTHENTICATION ON FIRST, or the members don't start: see "Passwords" in the guide.
  # The chart also logs in with the password to add members, so keep the secret up to date.
  rootPassword:
    secret: ""
    key: password
  # The private key with which members sign tokens. Without it, they issue random tokens.
  jwt:
    secret: ""
    key: jwt-token.pem
    signMethod: RS256
    ttl: 10m

# The Service for the clients of the members.
service:
  type: ClusterIP
  annotations: {}

# Admits only members to the peer port. The port for metrics and health checks stays open.
networkPolicy:
  enabled: false
  # Who may connect to the client port, as in `from` of a NetworkPolicy. Everyone if empty.
  clients: []

# The volume with each member's data. It needs room for two stores during a repair or a restore.
# With a journal, this size limits the local store on the node's disk.
storage:
  size: 10Gi
  # The default class if empty. Every write waits for this disk, so choose an SSD.
  className: ""

# Scheduled snapshots, on a second volume of each member. Not with a journal.
# They are deleted with the namespace. deploy/helm/offsite.yaml keeps encrypted copies in a bucket.
backups:
  enabled: true
  interval: 1d
  retention: 7
  # Room for one more snapshot than the retention. A snapshot is at most about as large as the quota.
  size: 20Gi
  className: ""

# Further flags of the members, without dashes.
flags:
  auto-compaction-retention: 1h
  # Fits the default volumes. Keep storage.size at three times the quota or more, and raise backups.size with it.
  quota-backend-bytes: 2GiB

resources:
  requests: {cpu: 100m, memory: 256Mi}

# `required` gives each member a node of its own. With `preferred`, one node's failure may stop the cluster.
# With a journal, members are only spread as far as possible.
antiAffinity: required
# Of the members. A podAntiAffinity in here replaces the one above.
affinity: {}
# Of the members. Replaces the default, which spreads them over zones as far as possible.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
serviceAccountName: ""

# For members and relays. Set the ids to null where the platform assigns them, as OpenShift does.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise each start makes all files writable for the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Added to the pods of the members, for example to upload the volume `backups`.
extraContainers: []
extraVolumes: []
# Added to the container of each member.
extraEnvVars: []
extraVolumeMounts: []

# Relays take watches and reads off the members. Each keeps a copy of the keys in memory.
relays:
  replicas: 0
  # With authentication: a secret with the `username` and `password` of a user who may read all keys.
  loginSecret: ""
  flags: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}

# These need the Prometheus Operator.
monitoring:
  podMonitor: false
  # The alerts cover all clusters that a Prometheus scrapes, so enable them in one release only.
  prometheusRule: false
  # Labels by which your Prometheus selects these objects.
  labels: {}

# The members use the directory /var/lib/stentor/data-N. Raise it to switch to a restored backup.
dataGeneration: 1
# Only to undo a restore: the generation whose writes you give up by lowering dataGeneration.
discardGeneration: 0

# Only after the majority is lost for good: the pod that continues alone. All others are stopped.
forceNewCluster: ""

# Continues with the data that Bitnami's etcd has left on the volumes: see docs/guides/from-bitnami.md.
takeover:
  enabled: false
  # Stops the members, and gives the volumes back to etcd: first `check`, and then `confirm`.
  abandon: ""
