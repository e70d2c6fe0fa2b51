# Number of nodes. Use 1, 3 or 5. Read docs/kubernetes.md before you reduce it.
replicas: 3

image:
  repository: leveret
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

auth:
  # The administrator that is created on first boot. Later changes have no effect.
  username: admin
  # Generated if empty.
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
  # Serves unauthenticated metrics on port 15692 of each pod.
  enabled: true
  serviceMonitor:
    # Requires the Prometheus Operator.
    enabled: false
    interval: 30s
    # Also scrapes series per queue, which the backlog alerts need. Disable it for very many queues.
    perQueue: true
    labels: {}

service:
  type: ClusterIP
  annotations: {}

persistence:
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
