# Lets Argo CD upgrade the schemas first, and then one kind of role at a time. Secrets and all else stay in wave 0.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  # A PreSync hook would run before its Secret exists. Argo CD deletes the Job before the next one.
  - target:
      labelSelector: app.kubernetes.io/name=tidelog, app.kubernetes.io/component=init
    patch: |-
      kind: Job
      metadata:
        name: any
        annotations:
          argocd.argoproj.io/hook: Sync
          argocd.argoproj.io/hook-delete-policy: BeforeHookCreation
          argocd.argoproj.io/sync-wave: "1"
      spec:
        ttlSecondsAfterFinished: null
  - target:
      labelSelector: app.kubernetes.io/name=tidelog, app.kubernetes.io/component in (projector)
    patch: |-
      kind: Any
      metadata: { name: any, annotations: { argocd.argoproj.io/sync-wave: "2" } }
  - target:
      labelSelector: app.kubernetes.io/name=tidelog, app.kubernetes.io/component in (engine, monitor)
    patch: |-
      kind: Any
      metadata: { name: any, annotations: { argocd.argoproj.io/sync-wave: "3" } }
  - target:
      labelSelector: app.kubernetes.io/name=tidelog, app.kubernetes.io/component in (worker, observer)
    patch: |-
      kind: Any
      metadata: { name: any, annotations: { argocd.argoproj.io/sync-wave: "4" } }
  # A wave waits until its resources are healthy, and these depend on the roles.
  - target:
      kind: ScaledObject|PodDisruptionBudget
      labelSelector: app.kubernetes.io/name=tidelog
    patch: |-
      kind: Any
      metadata: { name: any, annotations: { argocd.argoproj.io/sync-wave: "5" } }
