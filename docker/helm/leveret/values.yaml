# Number of nodes. Use 1, 3 or 5. Retire nodes before you reduce it; see docs/runbooks/kubernetes.md.
replicas: 3

# Pods that start without their node, by ordinal, such as [1], or [all]. Delete a pod to apply this.
maintenance: []

# Replace the chart's name, or the whole name, in the names of objects. Set them only at
# installation: the names of the nodes and volumes depend on them.
nameOverride: ""
fullnameOverride: ""

image:
  repository: leveret
  # Defaults to the chart's appVersion.
  tag: ""
  # Such as sha256:…. Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

auth:
  # The administrator that is created on first boot. Do not change it later.
  username: admin
  # Generated if empty. The pods apply a changed password within about two minutes.
  password: ""
  # A Secret with the keys `password` and `cluster-secret` (at least 16 characters), used instead
  # of a generated one. Required with tools that only render the chart, such as Argo CD.
  existingSecret: ""

# Keys of leveret.toml with their full names, such as `limits.connections: 1000`.
config: {}
# Additional environment variables, such as secrets for configuration keys.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
# Containers beside the node.
extraContainers: []
# They also run before the check, in which the volume `data` is empty.
initContainers: []

check:
  # Refuses an invalid configuration, or the removal of a member, before a release changes.
  # Disable it if the same release creates Secrets or volumes that the nodes read.
  enabled: true

backup:
  # In cron syntax, such as "0 3 * * *". Empty disables scheduled backups.
  schedule: ""
  # Number of backups to keep.
  keep: 7
  # A volume source, such as `persistentVolumeClaim: {claimName: backups}`.
  volume: {}
  # Runs the pod NAME-backups, from which you can list and copy the backups.
  reader: false

# The pods of the check and of backups. They log in to the HTTP API as `auth.username`.
jobs:
  # Defaults to the service's full name. With TLS, the certificate must be valid for this host, and
  # be issued by a public CA or by `ca.crt` in its Secret.
  url: ""
  podAnnotations: {}
  podLabels: {}
  resources:
    requests:
      cpu: 100m
      memory: 128Mi
    limits:
      memory: 1Gi

# Definitions to import at boot: either inline, or in a Secret with the key `definitions.json`.
definitions:
  inline: {}
  existingSecret: ""

# Protocols to serve in addition to AMQP 0.9.1.
protocols:
  # Port 1883, or 8883 with TLS.
  mqtt: false
  # MQTT over WebSocket: port 15675, or 15676 with TLS.
  webMqtt: false
  # Port 61613, or 61614 with TLS.
  stomp: false
  # STOMP over WebSocket: port 15674, or 15673 with TLS.
  webStomp: false

tls:
  # Serves AMQP on port 5671, the HTTP API on port 15671 and the enabled `protocols` over TLS.
  enabled: false
  # A Secret with the keys `tls.crt` and `tls.key`, and `ca.crt` unless `verify` is none.
  existingSecret: ""
  # Verification of the certificates of AMQP, MQTT and STOMP clients: none, optional or required.
  verify: none
  # Keeps the ports without TLS open, such as 5672 and 15672.
  allowPlaintext: false

metrics:
  # Serves metrics on port 15692 of each pod. Those with the names of queues need a login.
  enabled: true
  serviceMonitor:
    # Requires the Prometheus Operator.
    enabled: false
    interval: 30s
    # Also scrapes series per queue, which the backlog alerts need. Disable it for very many queues.
    perQueue: true
    # A Secret with the `username` and `password` for those series, of a user with the tag
    # monitoring. If it is empty, Prometheus logs in as the administrator.
    existingSecret: ""
    labels: {}

service:
  type: ClusterIP
  annotations: {}

# Exposes the console and the HTTP API. If only their TLS port is open, tell the ingress controller
# to use HTTPS with an annotation.
ingress:
  enabled: false
  host: ""
  className: ""
  annotations: {}
  # A Secret with the certificate for `host`.
  tlsSecret: ""

# Restricts incoming connections. Only the nodes can then reach the peer port.
networkPolicy:
  enabled: false
  # NetworkPolicy peers that may use the service's ports. The default is all pods of the namespace.
  clients:
    - podSelector: {}
  # NetworkPolicy peers that may read metrics.
  metrics: []

# The pods do not use the Kubernetes API, and mount no token.
serviceAccount:
  create: false
  # Defaults to the name of the StatefulSet with `create`, and otherwise to the namespace's default.
  name: ""
  annotations: {}

persistence:
  # To increase it later, see docs/runbooks/kubernetes.md.
  size: 10Gi
  # Empty selects the default storage class.
  storageClass: ""

# The memory alarm is set at 60% of the memory limit.
resources:
  requests:
    cpu: 250m
    memory: 1Gi
  limits:
    memory: 1Gi

# A stopping pod waits until the other nodes keep their majorities without it, for at most this
# time less 90 seconds, which are reserved for draining and shutdown.
terminationGracePeriodSeconds: 600

podDisruptionBudget:
  enabled: true

# Whether pods run on different hosts: required, preferred or none. `affinity` replaces it.
antiAffinity: preferred
affinity: {}
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
clusterDomain: cluster.local
# The family of the pods' addresses. IPv6 also serves the IPv4 clients of a dual-stack cluster.
ipFamily: IPv4

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
