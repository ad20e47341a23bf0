# Engines share the partitions. Each also keeps copies of other partitions, so that a takeover reads only what is new.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tidelog-engine
  labels:
    app.kubernetes.io/component: engine
spec:
  replicas: 2
  serviceName: tidelog-engine
  podManagementPolicy: Parallel
  minReadySeconds: 15 # time for its takeovers, before a rollout stops the next engine
  selector:
    matchLabels:
      app.kubernetes.io/component: engine
  template:
    metadata:
      labels:
        app.kubernetes.io/component: engine
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
    spec:
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/component: engine
      containers:
        - name: tidelog
          image: tidelog:local
          args: [engine, --metrics, "0.0.0.0:9464"]
          envFrom:
            - secretRef: { name: tidelog }
            - secretRef: { name: tidelog-engine-settings, optional: true }
          ports:
            - { name: http, containerPort: 9464 }
          resources:
            requests: { cpu: 500m, memory: 512Mi }
            limits: { memory: 2Gi }
          env:
            - { name: TIDELOG_STORE, value: /var/lib/tidelog/store }
          volumeMounts:
            - { name: store, mountPath: /var/lib/tidelog }
  volumeClaimTemplates:
    - metadata:
        name: store
      spec:
        accessModes: [ReadWriteOnce] # a block device, not a network file system
        resources:
          requests: { storage: 10Gi } # see docs/scale.md#disk
---
apiVersion: v1
kind: Service
metadata:
  name: tidelog-engine
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/component: engine
  ports:
    - { name: metrics, port: 9464, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidelog-engine
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # or an outage of Kafka would block the drain of a node
  selector:
    matchLabels:
      app.kubernetes.io/component: engine
