# Scales the workers of the queues `mail` and `reports` with KEDA, by the metrics of the engines.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: tidelog-worker
spec:
  scaleTargetRef:
    name: tidelog-worker # a Deployment that runs `tidelog worker --queues mail,reports --concurrency 10`
  minReplicaCount: 1
  maxReplicaCount: 20
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown:
          stabilizationWindowSeconds: 300 # workers stay for five minutes after the demand has fallen
  triggers:
    # As many workers as are needed to run all jobs at once that are due and within the limits of their queues.
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        # Idle queues have no series, which counts as 0. If Prometheus sees no engine, there is no result.
        query: >-
          (sum(max by (queue) (tidelog_queue_demand_jobs{queue=~"mail|reports"})) or vector(0))
          and on () count(tidelog_engine_partitions > 0)
        ignoreNullValues: "false" # without a result, the number of workers stays as it is
        threshold: "10" # --concurrency
