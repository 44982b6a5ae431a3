# docs/operations/kubernetes.md explains these values. Install one release per namespace.

image:
  repository: localhost/dledger-py # Replace it with the name in your registry.
  tag: "" # The default is the chart's appVersion.
  pullPolicy: IfNotPresent
  pullSecrets: [] # Names of Secrets.

clusterName: DefaultCluster

# Each broker group is a StatefulSet, with a Service as its stable address.
groups:
  - name: broker-a
    # members: 3
    # join: false       Set it before you change the members of an existing group, and keep it.
    # external:         Where clients outside the cluster reach this group; see external.type.
    #   host: broker-a.example.com
    #   port: 10911     The port two below it is opened as well.
    #   annotations: {}

broker:
  # Further broker settings, such as {retention_hours: 24, ledger: {lease_reads: true}}.
  settings: {}
  # Kubernetes does not allow these two to change after the installation.
  storage: {size: 20Gi, className: ""}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
    limits: {memory: 1Gi}
  # If true, a pod stays pending rather than share a node with another member of its group.
  onePerNode: false
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}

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

rollout:
  # How long a stopping server keeps serving. Every node and load balancer must have removed the
  # pod from its Service by then. The maximum is 45.
  drainSeconds: 5
  # How long a replaced pod must be ready before the next one is stopped.
  minReadySeconds: 10
  # How long `helm upgrade` and `helm test` wait for `dledger health` to succeed.
  healthWaitSeconds: 60
  # If true, `helm upgrade` changes nothing unless the cluster is healthy.
  requireHealthy: true

access:
  mode: disabled # disabled, permissive or enforcing
  secretName: dledger-cluster-key # It contains cluster.key.

# Both Secrets contain tls.crt, tls.key and ca.crt.
tls:
  mode: disabled # disabled, permissive or enforcing
  secretName: dledger-tls
  connect: true # Whether the servers use TLS for their own connections, unless mode is disabled.
  clientCertificates: none # none, optional or required
  members:
    enabled: false
    secretName: dledger-members-tls

# Access from outside the cluster. Each group then needs external.host.
external:
  type: None # None, LoadBalancer or NodePort
  trafficPolicy: Cluster # Cluster or Local
  annotations: {} # For all of these Services.
  sourceRanges: [] # Networks that a load balancer admits; empty admits all.
  proxyProtocolFrom: [] # Networks from which connections start with a PROXY protocol header.
  # Each may also have a port, which is the load balancer's port or the node port.
  namesrv: {enabled: true, annotations: {}}
  grpc: {enabled: true, annotations: {}}

console:
  enabled: false
  hostNames: [] # Names that browsers use, besides localhost and the name of the Service.
  tlsSecretName: "" # A Secret with tls.crt and tls.key makes the console serve HTTPS.
  resources:
    requests: {cpu: 50m, memory: 256Mi}
    limits: {memory: 256Mi}

monitoring:
  # These two need the Prometheus Operator. Its selectors usually require a label.
  podMonitor: {enabled: false, interval: 15s, labels: {}}
  rules: {enabled: false, labels: {}}
  # A ConfigMap that Grafana's sidecar finds by its label.
  dashboard: {enabled: false, labels: {grafana_dashboard: "1"}}

networkPolicy:
  enabled: true # Only the members of a group reach its peer port.
