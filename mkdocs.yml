# The documentation site. `make docs` builds it and fails on any warning, such as a broken link.
# The site loads nothing from other hosts.
site_name: Tidelog
site_description: Background jobs for Python on an append-only log
docs_dir: docs
site_dir: build/site
use_directory_urls: false # the site also works from a local folder

theme:
  name: material
  font: false
  favicon: assets/favicon.svg
  logo: assets/logo.svg
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: { icon: material/weather-sunny, name: Light }
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.suggest
    - toc.follow

extra_css: [assets/tidelog.css]
extra:
  generator: false

validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn }

plugins:
  - search:
      # Punctuation ends a word too, so that a search for `on_cancel` finds `ctx.on_cancel(…)`.
      # Short words are dropped, because the search takes each word for a prefix: the "a" in "retry a job" would find "access".
      separator: '[\s\-,:=@()\[\]"/]+|\.(?!\d)|\b(?:an?|the|to|in|on|of|do|my|[Ii])\b'

hooks: [scripts/docs_site/hooks.py]

markdown_extensions:
  - tables
  - toc: { permalink: true, toc_depth: 4 }
  - pymdownx.highlight: { anchor_linenums: true }
  - pymdownx.superfences

nav:
  - Start:
      - Tidelog: index.md
      - choosing.md
      - quick-start.md
      - kafka.md
      - concepts.md
      - guarantees.md
      - glossary.md
      - coming-from.md
      - changelog.md
  - Guides:
      - Write handlers:
          - how-to/arguments.md
          - how-to/large-values.md
          - how-to/retries.md
          - how-to/handlers.md
          - how-to/steps.md
          - how-to/calls.md
          - how-to/undo.md
          - how-to/agents.md
          - how-to/progress.md
          - how-to/chunks.md
          - how-to/testing.md
          - how-to/recipes.md
      - Decide when jobs run:
          - how-to/enqueueing.md
          - how-to/dependencies.md
          - how-to/batches.md
          - how-to/workflows.md
          - how-to/schedules.md
          - how-to/keys.md
          - how-to/order-and-deadlines.md
          - how-to/queues.md
          - how-to/tenants.md
          - how-to/usage.md
      - Connect your application:
          - how-to/job-types.md
          - how-to/django.md
          - how-to/web-applications.md
          - how-to/in-process.md
          - how-to/moving-from-celery.md
          - how-to/other-languages.md
          - how-to/transactions.md
          - how-to/observers.md
          - how-to/topics.md
          - how-to/encryption.md
      - Operate:
          - how-to/workers.md
          - how-to/dashboard.md
          - how-to/http-api.md
          - how-to/cancel-and-requeue.md
          - how-to/history.md
          - how-to/answers.md
          - how-to/changing-handlers.md
          - how-to/logging-and-errors.md
          - how-to/metrics-and-traces.md
          - how-to/moving-to-kafka.md
  - Production:
      - production.md
      - security.md
      - postgres.md
      - managed-kafka.md
      - deploying.md
      - command-line.md
      - scale.md
      - performance.md
  - Runbooks:
      - runbooks/index.md
      - runbooks/jobs-do-not-run.md
      - runbooks/dead-letters.md
      - runbooks/a-bad-release-ran.md
      - runbooks/postgres-is-behind.md
      - runbooks/observer-is-stuck.md
      - runbooks/engine-is-down.md
      - runbooks/data-was-lost.md
      - runbooks/kafka-was-lost.md
      - runbooks/upgrading.md
  - Reference:
      - reference/index.md
      - reference/python.md
      - reference/errors.md
      - reference/testing.md
      - reference/commands.md
      - reference/answers.md
      - reference/settings.md
      - reference/http.md
      - reference/messages.md
      - reference/tables.md
      - reference/metrics.md
      - reference/kafka-acls.md
  - Protocol:
      - protocol/index.md
      - protocol/log.md
      - protocol/commands.md
      - protocol/events.md
      - protocol/steps.md
  - Inside:
      - architecture.md
      - adr/README.md
      - adr/0001-one-writer-per-partition.md
      - adr/0002-one-transaction-per-batch.md
      - adr/0003-a-queue-lives-in-one-partition.md
      - adr/0004-one-fold-for-engine-and-projection.md
      - adr/0007-json-as-compact-bytes.md
      - adr/0009-heartbeats-from-a-thread.md
      - adr/0010-msgspec-for-everything-on-the-log.md
      - adr/0011-postgres-as-the-log.md
      - adr/0012-ended-jobs-on-disk.md
      - adr/0013-entries-of-jobs-are-written-later.md
      - adr/0014-blocks-in-the-postgres-log.md
      - adr/0015-the-projector-waits.md
      - adr/0016-standbys-keep-copies.md
      - adr/0017-large-decisions-are-cut.md
      - adr/0019-every-command-goes-through-the-log.md
      - adr/0020-watches-announce-jobs.md
      - adr/0021-a-failure-keeps-what-its-repair-needs.md
      - adr/0022-leases-follow-the-log.md
      - adr/0023-an-upgrade-can-be-taken-back.md
      - adr/0024-the-log-confirms.md
      - adr/0025-a-queue-has-its-own-retention.md
      - adr/0026-unset-fields-are-stored-in-the-value.md
      - adr/0027-what-was-sent-first-is-decided-first.md
      - adr/0028-the-log-knows-workers-and-job-types.md
      - adr/0029-a-run-covers-the-changes-of-a-debounce.md
      - adr/0030-a-strict-rate-counts-its-starts.md
      - adr/0031-usage-has-a-position-of-its-own.md
      - adr/0032-a-job-passes-on-whose-it-is.md
