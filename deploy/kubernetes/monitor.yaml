# The dashboard and the HTTP API.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tidelog-monitor
  labels:
    app.kubernetes.io/component: monitor
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/component: monitor
  template:
    metadata:
      labels:
        app.kubernetes.io/component: monitor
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
              app.kubernetes.io/component: monitor
      containers:
        - name: tidelog
          image: tidelog:local
          args: [monitor, --host, 0.0.0.0, --port, "8377", --metrics, "0.0.0.0:9464"]
          envFrom:
            - secretRef: { name: tidelog }
            - secretRef: { name: tidelog-monitor-settings, optional: true }
          ports:
            - { name: http, containerPort: 8377 }
            - { name: metrics, containerPort: 9464 }
          resources:
            requests: { cpu: 100m, memory: 256Mi }
            limits: { memory: 512Mi }
          env:
            - { name: TIDELOG_MONITOR_ACCESS, value: /etc/tidelog/monitor.toml }
          volumeMounts:
            - { name: access, mountPath: /etc/tidelog, readOnly: true }
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"] # requests arrive until all nodes know that the pod ends
      volumes:
        - name: access
          secret:
            secretName: tidelog-monitor # all replicas need the same tokens, and the same secret for sessions
            defaultMode: 0440
---
apiVersion: v1
kind: Service
metadata:
  name: tidelog-monitor
spec:
  selector:
    app.kubernetes.io/component: monitor
  ports:
    - { name: http, port: 8377, targetPort: http }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidelog-monitor
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # or an outage of Kafka would block the drain of a node
  selector:
    matchLabels:
      app.kubernetes.io/component: monitor
