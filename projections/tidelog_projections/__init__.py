"""Owns: Postgres as a projection of the log: its schema, how transitions become rows, and the queries.
May use: `tidelog_postgres`, and the messages.
Start at: `projection.py`, then `apply.py`.

`read` imports `tables`, and `apply`, `rebuild` and `projection` use both.

Every query is a function of a connection: `await projection.read(jobs.page, JobFilter(queue="mail"))`. None
of them scans the jobs, and lists have no payloads and outputs.

| query | result |
|---|---|
| `jobs.page`, `jobs.count`, `jobs.tabs` | jobs by any filter, and how many there are |
| `queries.job`, `.history`, `.cancel_requests`, `.parents`, `.children` | one job, and related ones |
| `diagnostics.diagnose` | a job and what may keep it from running |
| `failures.groups` | why jobs fail |
| `upcoming.due`, `upcoming.later` | what will run next |
| `queues.loads` | queues, and whether workers keep up |
| `schedules.page`, `.schedule`, `.schedule_skips` | schedules with their last runs |
| `workers.workers` | who runs jobs, and how many |
| `roster.live_workers` | who serves each queue |
| `job_types.job_types` | what applications have declared about their job types |
| `statistics.activity` | what happened by time, queue and job type, for charts |
| `audit.page` | who changed what |
| `search.search` | jobs, queues, job types and schedules by name |
| `archive.page` | purged jobs |
| `queries.positions` | how far the projection has read the log |
"""
