# The probes of all roles, at the port that each one calls `http`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: all # kustomization.yaml chooses the targets
spec:
  template:
    spec:
      containers:
        - name: tidelog
          # Five minutes to import the application and open the port.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
          # It fails if the role hangs. An outage of Kafka or Postgres restarts nothing.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 5
            timeoutSeconds: 5
