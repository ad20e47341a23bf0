# Alerts for Prometheus. Include this file in `rule_files`. If Prometheus reads several installations, select one of them by
# a label in each expression.
groups:
  - name: tidelog
    rules:
      - alert: TidelogQueueStuck
        expr: tidelog_queue_oldest_due_seconds > 300 unless tidelog_queue_paused
        labels: {severity: warning}
        annotations:
          summary: "Jobs of {{ $labels.queue }} have been due for {{ $value | humanizeDuration }}"
          description: "Run `tidelog why` with one of these jobs. Most often there are too few workers."

      - alert: TidelogJobsFailed
        # A job that failed in the last ten minutes. The second part is for queues without any before. It needs an engine that
        # was seen then: a new Prometheus does not know how many jobs had failed.
        expr: |
          sum by (queue) (tidelog_queue_jobs{state=~"DeadLettered|Quarantined"})
          > (sum by (queue) (tidelog_queue_jobs{state=~"DeadLettered|Quarantined"} offset 10m)
             or sum by (queue) (tidelog_queue_jobs) * 0 and on () tidelog_partitions offset 10m)
        # After a takeover, Prometheus may count the jobs of two engines for a moment.
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Jobs of {{ $labels.queue }} were dead-lettered or quarantined"
          description: "Run `tidelog jobs --state DeadLettered --queue {{ $labels.queue }}`."

      - alert: TidelogStaleReports
        expr: |
          sum(rate(tidelog_reports_stale_total[10m]))
          > 0.01 * sum(rate(tidelog_job_run_seconds_count[10m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Workers lose the leases of more than 1 % of their jobs, which then run again"
          description: "Look for handlers that block their process, and for overloaded hosts."

      - alert: TidelogPartitionWithoutEngine
        expr: |
          max(tidelog_partitions) - sum(tidelog_engine_partitions) > 0
          or absent(tidelog_engine_partitions)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No engine serves some of the queues"
          description: "Run `tidelog doctor`, and check that `tidelog engine` runs."

      - alert: TidelogProjectionBehind
        expr: max(tidelog_projection_behind_seconds) > 60 or absent(tidelog_projection_behind_seconds)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Postgres does not show what happened in the last minute"
          description: "Jobs run, but the dashboard and `client.get` show old states. Check that `tidelog projector` runs, and read its log."

      - alert: TidelogObserverBehind
        expr: tidelog_observer_behind_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "The observer {{ $labels.observer }} is {{ $value | humanizeDuration }} behind"
          description: "Run `tidelog observers` to see why its last event failed."

      - alert: TidelogScheduleBroken
        expr: tidelog_schedules_broken > 0
        labels: {severity: warning}
        annotations:
          summary: "A schedule no longer enqueues jobs"
          description: "Run `tidelog schedules`. Its time zone or cron expression is not valid in this release."

      - alert: TidelogQueuePaused
        expr: sum by (queue) (tidelog_queue_paused) > 0
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.queue }} has been paused for more than a day"
          description: "Run `tidelog resume {{ $labels.queue }}` if the pause is no longer needed."
