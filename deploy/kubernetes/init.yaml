# Creates or upgrades the topics and the schemas. In a new installation, the roles wait for it.
apiVersion: batch/v1
kind: Job
metadata:
  name: tidelog-init
  labels:
    app.kubernetes.io/component: init
spec:
  backoffLimit: 10
  # A Job cannot be changed. Once it is deleted, the next `kubectl apply` runs it again, with the new image.
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      labels:
        app.kubernetes.io/component: init
    spec:
      restartPolicy: Never
      containers:
        - name: tidelog
          image: tidelog:local
          args: [init]
          envFrom:
            - secretRef: { name: tidelog }
            - secretRef: { name: tidelog-init-settings, optional: true }
          resources:
            requests: { cpu: 100m, memory: 128Mi }
            limits: { memory: 512Mi }
