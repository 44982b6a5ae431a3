# One group of three brokers, and two name servers: see docs/operations/install.md.
apiVersion: v1
kind: Namespace
metadata: {name: dledger}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: dledger}
data:
  namesrv.toml: |
    listen = "0.0.0.0:9876"
    data_dir = "/data/namesrv"
    metrics.listen = "0.0.0.0:5558"
  broker.toml: |
    listen = "0.0.0.0:10911"
    data_dir = "/data/broker"
    namesrv = ["namesrv-0.namesrvs.dledger.svc:9876", "namesrv-1.namesrvs.dledger.svc:9876"]
    ledger.listen = "0.0.0.0:10912"
    metrics.listen = "0.0.0.0:5557"

    [members]
    n0 = "broker-0.brokers.dledger.svc:10911"
    n1 = "broker-1.brokers.dledger.svc:10911"
    n2 = "broker-2.brokers.dledger.svc:10911"
---
apiVersion: v1
kind: Service
metadata: {name: namesrv, namespace: dledger}
spec:
  selector: {app: namesrv}
  ports: [{port: 9876}]
---
apiVersion: v1
kind: Service
metadata: {name: grpc, namespace: dledger}
spec:
  selector: {app: broker}
  ports: [{port: 8081}]
---
apiVersion: v1
kind: Service
metadata: {name: namesrvs, namespace: dledger}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # servers must find each other to become ready
  selector: {app: namesrv}
  ports: [{port: 9876}]
---
apiVersion: v1
kind: Service
metadata: {name: brokers, namespace: dledger}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # servers must find each other to become ready
  selector: {app: broker}
  ports: [{port: 10911}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: namesrv, namespace: dledger}
spec:
  serviceName: namesrvs
  replicas: 2 # as many as broker.toml lists
  podManagementPolicy: Parallel # the first pod does not become ready alone
  selector:
    matchLabels: {app: namesrv}
  template:
    metadata:
      labels: {app: namesrv}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "5558"}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: namesrv}
      containers:
        - name: namesrv
          image: localhost/dledger-py # replace it with the name in your registry
          imagePullPolicy: IfNotPresent
          args: [namesrv, --config, /etc/dledger/namesrv.toml]
          ports: [{name: metrics, containerPort: 5558}]
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 2
            failureThreshold: 3
          resources:
            requests: {cpu: 50m, memory: 256Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: settings, mountPath: /etc/dledger}
            - {name: data, mountPath: /data}
      volumes:
        - name: settings
          configMap: {name: settings}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: namesrv, namespace: dledger}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: namesrv}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: broker, namespace: dledger}
spec:
  serviceName: brokers
  replicas: 3 # as many as broker.toml lists
  podManagementPolicy: Parallel # the first pod does not become ready alone
  selector:
    matchLabels: {app: broker}
  template:
    metadata:
      labels: {app: broker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "5557"}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: broker}
      containers:
        - name: broker
          image: localhost/dledger-py # replace it with the name in your registry
          imagePullPolicy: IfNotPresent
          args: [broker, --config, /etc/dledger/broker.toml, --set, "node=n$(INDEX)"]
          env:
            - name: INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
          ports: [{name: metrics, containerPort: 5557}]
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 2
            failureThreshold: 3 # longer than an election
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: settings, mountPath: /etc/dledger}
            - {name: data, mountPath: /data}
      volumes:
        - name: settings
          configMap: {name: settings}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: broker, namespace: dledger}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: broker}
---
# Members trust every peer that reaches port 10912, unless they use TLS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: broker, namespace: dledger}
spec:
  podSelector:
    matchLabels: {app: broker}
  ingress:
    - ports: [{port: 10911}, {port: 10909}, {port: 8081}, {port: 5557}]
    - ports: [{port: 10912}]
      from:
        - podSelector:
            matchLabels: {app: broker}
