# docs/guide/operations/kubernetes.md and docs/reference/deployment.md explain these values.
# Install one release per namespace.

image:
  repository: localhost/dledger-py # Replace this with the image name in your registry.
  tag: "" # The default is the chart's appVersion.
  pullPolicy: IfNotPresent
  pullSecrets: [] # The names of image pull Secrets.

# Set this to true for enforced access control, and TLS with certificates that the servers issue
# themselves. Otherwise, you must set access.mode.
secure: false

clusterName: DefaultCluster

# With fixed, the pods' user and fsGroup are 10001. With assigned, the platform must set both.
# auto means assigned for a new installation on OpenShift, and fixed otherwise.
userIds: auto

# The number of broker groups: broker-a, broker-b and so on. Each can use one core on its leader's node.
groupCount: 1

# Each broker group is a StatefulSet, with a Service as its stable address. List a group here if it
# needs its own values. Those that groupCount adds have as many members as the first one.
groups:
  - name: broker-a
    # members: 3
    # join: false       Set this to true before you resize an existing group, and leave it set.
    # external:         The group's address for clients outside the cluster. See external.type.
    #   host: broker-a.example.com
    #   port: 10911     This port minus 2 is also opened, for the VIP channel.
    #   annotations: {}

# A standby site is a second release with the same clusterName and group names.
site:
  name: main # A release with another name joins the groups of main. Never change the name.
  other:
    namespace: "" # The other release's namespace. It must differ from this one, even in another cluster.
    nameServers: 2 # The other release's namesrv.replicas.
    networks: [] # If that release is in another cluster, the networks from which its pods connect.

broker:
  # Additional broker settings, such as {retention_hours: 24, ledger: {lease_reads: true}}.
  settings: {}
  # Kubernetes does not allow the size or class to change after installation.
  storage: {size: 20Gi, className: ""}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 1Gi}
  # If true, a pod stays pending rather than share a node with another member of its group.
  onePerNode: true
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  # These lists are added to the container's env, envFrom and volumeMounts, and to the pod's volumes.
  extraEnv: []
  extraEnvFrom: [] # For example, [{secretRef: {name: bucket}}].
  extraVolumes: []
  extraVolumeMounts: []
  serviceAccount:
    create: false
    name: "" # The default is "broker" if create is true, and otherwise the namespace's default account.
    annotations: {} # For example, {eks.amazonaws.com/role-arn: ...}. This requires create.

namesrv:
  replicas: 2
  settings: {}
  storage: {size: 1Gi, className: ""}
  resources:
    requests: {cpu: 50m, memory: 256Mi}
    limits: {memory: 256Mi}
  onePerNode: false
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

rollout:
  # How long a stopping server keeps serving. Every node and load balancer must have removed the
  # pod from its Service by then. The maximum is 45.
  drainSeconds: 5
  # How long a replaced pod must be ready before the next one is stopped.
  minReadySeconds: 10
  # How long `helm upgrade` and `helm test` wait for `dledger health` to succeed.
  healthWaitSeconds: 60
  # If true, `helm upgrade` and an Argo CD sync change nothing unless the cluster is healthy.
  requireHealthy: true

access:
  mode: "" # enforcing, permissive, or disabled for a trusted network. `secure` implies enforcing.
  # A Secret of your own, which contains cluster.key. The default is dledger-cluster-key, which
  # `helm install` generates if it does not exist.
  secretName: ""

# Both Secrets contain tls.crt, tls.key and ca.crt.
tls:
  mode: "" # enforcing, permissive or disabled. The default is disabled, and `secure` implies enforcing.
  issue: false # If true, the servers issue their own certificates. `secure` implies this.
  issueNames: [] # Further hosts for those certificates, such as the external ones of namesrv and grpc.
  plainTextFrom: [] # The networks whose clients may connect without TLS, which Go's client needs.
  secretName: dledger-tls # This is ignored if the servers issue their own certificates.
  connect: true # Whether outgoing connections use TLS. This is ignored if mode is disabled.
  clientCertificates: none # none, optional or required
  members:
    enabled: false
    secretName: dledger-members-tls

# These values allow access from outside the cluster. Unless type is None, each group also needs
# external.host.
external:
  type: None # None, LoadBalancer or NodePort
  trafficPolicy: Cluster # Cluster or Local
  annotations: {} # These annotations apply to all external Services.
  sourceRanges: [] # The networks that a load balancer allows. Only enforced access control makes this optional.
  proxyProtocolFrom: [] # The networks whose connections start with a PROXY protocol header.
  # Both entries also accept `port`, which sets the load balancer port or the node port.
  namesrv: {enabled: true, annotations: {}}
  grpc: {enabled: true, annotations: {}}

console:
  enabled: false
  hostNames: [] # The host names that browsers may use, in addition to localhost and the Service name.
  tlsSecretName: "" # To serve HTTPS, name a Secret that contains tls.crt and tls.key.
  resources:
    requests: {cpu: 50m, memory: 256Mi}
    limits: {memory: 256Mi}

monitoring:
  # podMonitor and rules require the Prometheus Operator, whose selectors usually require a label.
  podMonitor: {enabled: false, interval: 15s, labels: {}}
  rules: {enabled: false, labels: {}}
  # This creates a ConfigMap, which Grafana's sidecar finds by its label.
  dashboard: {enabled: false, labels: {grafana_dashboard: "1"}}

networkPolicy:
  enabled: true # If true, only the members of a group can reach its peer port.
