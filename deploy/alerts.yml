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
          runbook: "docs/runbooks/jobs-do-not-run.md#a-queue-is-backed-up"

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
          runbook: "docs/runbooks/dead-letters.md"

      - alert: TidelogStepsFail
        # Five failed tries within 15 minutes. Raise that number for job types whose steps often need a second try. The part with
        # `unless` is for the first failures of a kind. It needs a worker that was seen before: a new Prometheus has only old sums.
        expr: |
          sum by (queue, wire_name, error_type) (
            (tidelog_step_failures_total unless tidelog_step_failures_total offset 15m) and on () tidelog_worker_slots offset 15m
            or increase(tidelog_step_failures_total[15m])
          ) >= 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Steps of {{ $labels.wire_name }} fail with {{ $labels.error_type }}"
          description: "The dashboard lists these jobs under Failures, Retrying. `tidelog why ID` shows the error of a job."
          runbook: "docs/runbooks/jobs-do-not-run.md#a-step-keeps-failing"

      - alert: TidelogStaleReports
        expr: |
          sum(rate(tidelog_transitions_total{type="lease_expired"}[10m]))
          > 0.01 * sum(rate(tidelog_transitions_total{type="leased"}[10m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Workers lose the leases of more than 1 % of their jobs, which then run again"
          description: "Look for workers that crash, handlers that block their process, overloaded hosts, and outages of the log."
          runbook: "docs/runbooks/jobs-do-not-run.md#workers-lose-their-leases"

      - alert: TidelogCommandsRejected
        # The second part is for a new engine that rejects a command before Prometheus first reads it.
        expr: |
          sum(increase(tidelog_rejects_total[10m])) > 0
          or sum(tidelog_rejects_total unless last_over_time(tidelog_rejects_total[1d] offset 10m)) > 0
             and on () last_over_time(tidelog_rejects_total[1d] offset 10m)
        labels: {severity: warning}
        annotations:
          summary: "Engines have rejected commands, and their senders may not know it"
          description: "Run `tidelog doctor --only rejects` to see the newest one and its reason."
          runbook: "docs/runbooks/jobs-do-not-run.md#a-job-never-appears"

      - alert: TidelogPartitionWithoutEngine
        expr: |
          max(tidelog_partitions) - sum(tidelog_engine_partitions) > 0
          or absent(tidelog_engine_partitions)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No engine serves some of the queues"
          description: "Run `tidelog doctor`, and check that `tidelog engine` runs."
          runbook: "docs/runbooks/engine-is-down.md"

      - alert: TidelogEngineBehind
        # After 30 s, enqueues time out by default. The range bridges the scrapes at which a busy engine has no value.
        expr: max(max_over_time(tidelog_engine_behind_seconds[2m])) > 30
        labels: {severity: warning}
        annotations:
          summary: "Commands have waited for an engine for {{ $value | humanizeDuration }}"
          description: "New jobs and results of some queues wait behind them. Run `tidelog doctor --only lag`, and look for an import."
          runbook: "docs/runbooks/engine-is-down.md#an-engine-is-far-behind"

      - alert: TidelogTransactionOpen
        # Kafka ends the transaction of a crashed engine sooner. The range is for producers that commit one long transaction
        # after the other.
        expr: max by (topic) (max_over_time(tidelog_open_transaction_seconds[5m])) > 40
        labels: {severity: critical}
        annotations:
          summary: "A transaction has held back the readers of {{ $labels.topic }} for {{ $value | humanizeDuration }}"
          description: "New jobs and results wait behind it. Run `tidelog doctor --only lag` to see its producer."
          runbook: "docs/runbooks/engine-is-down.md#a-transaction-stays-open"

      - alert: TidelogEngineMemoryHigh
        # 1.5 GiB is three quarters of the limit in deploy/kubernetes/engine.yaml. Change both numbers to suit your engines.
        # The second part is what each engine would need after it has taken its share of a lost one.
        expr: |
          max(process_resident_memory_bytes and on (job, instance) tidelog_engine_jobs) > 1.5 * 2^30
          or sum(process_resident_memory_bytes and on (job, instance) tidelog_engine_jobs)
             / clamp_min(count(tidelog_engine_jobs) - 1, 1) > 1.5 * 2^30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An engine needs {{ $value | humanize1024 }}B of memory, now or after a takeover"
          description: "Each unfinished job takes about 0.5 KB of an engine's memory. Run `tidelog queues` to see where they wait."
          runbook: "docs/runbooks/engine-is-down.md#an-engine-is-short-of-memory"

      - alert: TidelogEngineDiskLow
        # Engines begin to delete their copies when 1 GiB is left. The second part is for a backlog that grows fast:
        # half of the disk is used, and the rest would be full in half an hour. A new engine is only copying.
        expr: |
          tidelog_engine_disk_free_bytes / tidelog_engine_disk_size_bytes < 0.15
          or tidelog_engine_disk_free_bytes / tidelog_engine_disk_size_bytes < 0.5
             and predict_linear(tidelog_engine_disk_free_bytes[10m], 1800) < 0
             and on (job, instance) time() - process_start_time_seconds > 1200
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of an engine's disk is free"
          description: "Engines keep waiting jobs, ended jobs and remembered keys in TIDELOG_STORE. Run `tidelog queues` to look for a backlog."
          runbook: "docs/runbooks/engine-is-down.md#an-engine-is-short-of-disk-space"

      - alert: TidelogPartitionWithoutStandby
        expr: sum(tidelog_engine_partitions_without_standby) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "If an engine failed now, its queues would stand still for long"
          description: "No other engine has a recent copy of a large partition. Run `tidelog doctor --only owners`."
          runbook: "docs/runbooks/engine-is-down.md#a-partition-has-no-standby"

      - alert: TidelogProjectionBehind
        expr: max(tidelog_projection_behind_seconds) > 60 or absent(tidelog_projection_behind_seconds)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Postgres does not show what happened in the last minute"
          description: "Jobs run, but the dashboard and `client.get` show old states. Check that `tidelog projector` runs, and read its log."
          runbook: "docs/runbooks/postgres-is-behind.md"

      - alert: TidelogHandlersWaitForTables
        expr: sum(tidelog_worker_waiting_readers) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} handlers hold their slots while they wait for the tables"
          description: "Other jobs stand still once all slots are taken. The workers' logs name the cause, such as a projector that is down or a password that has expired."
          runbook: "docs/runbooks/postgres-is-behind.md"

      - alert: TidelogObserverDown
        # It ran within the last day, but for less than half of the last five minutes. So a crash loop counts too.
        expr: |
          max by (observer) (last_over_time(tidelog_observer_running[1d]))
          unless count_over_time((max by (observer) (tidelog_observer_running))[5m:30s]) >= 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No process keeps running {{ $labels.observer }}"
          description: "Check that `tidelog observe` runs, and read its log. If it was removed on purpose, silence this alert for a day."
          runbook: "docs/runbooks/observer-is-stuck.md"

      - alert: TidelogObserverBehind
        expr: tidelog_observer_behind_seconds > 300
        labels: {severity: warning}
        annotations:
          summary: "The observer {{ $labels.observer }} is {{ $value | humanizeDuration }} behind"
          description: "Run `tidelog observers` to see why its last event failed."
          runbook: "docs/runbooks/observer-is-stuck.md"

      - alert: TidelogTopicFailing
        # The gauge may be 0 during a retry.
        expr: max by (observer) (max_over_time(tidelog_topic_failing[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.observer }} keeps failing"
          description: "Run `tidelog doctor` to see the cause, and the job if one output is to blame."
          runbook: "docs/runbooks/observer-is-stuck.md#a-source-or-a-sink-fails"

      - alert: TidelogSourcePaused
        expr: max by (observer) (tidelog_source_paused) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.observer }} has too many waiting jobs"
          description: "Its records wait in Kafka until retention deletes them. Run `tidelog doctor` to see what the jobs wait for."
          runbook: "docs/runbooks/observer-is-stuck.md#a-source-is-paused"

      - alert: TidelogScheduleBroken
        expr: tidelog_schedules_broken > 0
        labels: {severity: warning}
        annotations:
          summary: "A schedule no longer enqueues jobs"
          description: "Run `tidelog schedules`. Its time zone or cron expression is not valid in this release."
          runbook: "docs/runbooks/jobs-do-not-run.md#a-schedule-creates-no-jobs"

      - alert: TidelogQueuePaused
        expr: sum by (queue) (tidelog_queue_paused) > 0
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.queue }} has been paused for more than a day"
          description: "Run `tidelog resume {{ $labels.queue }}` if the pause is no longer needed."
          runbook: "docs/runbooks/jobs-do-not-run.md#a-queue-is-backed-up"
