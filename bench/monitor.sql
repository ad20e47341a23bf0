-- Rows as a projector writes them, for `bench/monitor.py`: $number jobs, of each $kind in the mix.

INSERT INTO jobs (
    job_id, queue, wire_name, state, state_ordinal, attempt, returned, enqueue_sequence, due_time, mode, priority,
    parents_remaining, lease_owner, lease_expiry, leased_at, cancel_requested, terminal_at, terminal_cause, last_error,
    failure_group, payload, output, retry, workflow_id, schedule_id, member_of, enqueued_at, updated_at, partition,
    sequence, unique_key, replaces, concurrency_key
)
SELECT
    queue || '/' || i, queue, wire_name, state,
    array_position('{Scheduled,AwaitingParent,Leased,Succeeded,Cancelled,DeadLettered,Quarantined}', state) - 1,
    1, 0, i, CASE WHEN kind IN ('Later', 'Retrying') THEN now() + i % 86400 * interval '1 s' ELSE past END,
    'OnSuccess', CASE WHEN i % 50 = 1 THEN 4 ELSE 2 END,
    0, CASE WHEN kind = 'Leased' THEN 'host-' || i % 40 END,
    CASE WHEN kind = 'Leased' THEN now() + interval '40 s' END,
    CASE WHEN kind IN ('Leased', 'Succeeded') THEN past + interval '1 s' END, false,
    CASE WHEN has_ended THEN past + interval '3 s' END, CASE WHEN has_ended AND has_failed THEN 'Boom: ' || i END,
    CASE WHEN has_failed THEN 'Boom: ' || i END, CASE WHEN has_failed THEN md5(wire_name || i % 5) END,
    '{"to": "bob@example.org", "amount": 12}', CASE WHEN kind = 'Succeeded' THEN '{"id": 42}'::json END,
    '{"max_attempts": 10}', CASE WHEN i % 10 = 7 THEN 'flow-' || i / 1000 END,
    CASE WHEN i % 20 = 3 THEN queue || '/schedule-' || i / 20 % 5000 END,
    CASE WHEN i % 10 = 8 THEN queue || '/batch-' || i / 10000 END, past, now(), 0, i,
    CASE WHEN i % 10 = 4 THEN 'product-' || i / 100 END, nullif(i % 10 = 4, false),
    CASE WHEN i % 250000 = 0 THEN 'rare' WHEN i % 4 = 0 THEN 'busy' WHEN i % 4 = 2 THEN 'tenant-' || i % 9973 END
FROM (
    SELECT
        i, kind, CASE WHEN kind IN ('Due', 'Later', 'Retrying') THEN 'Scheduled' ELSE kind END AS state,
        kind IN ('Succeeded', 'DeadLettered', 'Quarantined', 'Cancelled') AS has_ended,
        kind IN ('Retrying', 'DeadLettered', 'Quarantined') AS has_failed,
        now() - ($number - i) * (interval '1 day' / $number) AS past,
        CASE WHEN i % 2 = 0 THEN 'mail' ELSE 'q-' || i / 2 % 20 END AS queue, 'type-' || i / 7 % 60 AS wire_name
    FROM (SELECT i, $kind AS kind FROM generate_series(1, $number) AS i) AS numbered
) AS job;

INSERT INTO job_tags
SELECT job_id, 0, 'tenant', (enqueue_sequence % 10)::text FROM jobs WHERE enqueue_sequence % 3 = 0
UNION ALL SELECT job_id, 1, 'customer', enqueue_sequence::text FROM jobs WHERE enqueue_sequence % 3 = 0;

INSERT INTO job_dependencies
SELECT job_id, 'mail/' || enqueue_sequence / 1000 * 1000 + 2, 0 FROM jobs WHERE enqueue_sequence % 10 = 7;

INSERT INTO queues (queue, partition) SELECT DISTINCT queue, 0 FROM jobs;
INSERT INTO queue_depths SELECT queue, state, count(*) FROM jobs GROUP BY 1, 2;
INSERT INTO job_counts SELECT wire_name, queue, state, count(*) FROM jobs GROUP BY 1, 2, 3;
INSERT INTO workflow_shares
SELECT
    workflow_id, partition, min(enqueued_at), count(*) FILTER (WHERE state_ordinal < 3),
    count(*) FILTER (WHERE state_ordinal = 3), count(*) FILTER (WHERE state_ordinal > 4),
    count(*) FILTER (WHERE state_ordinal = 4)
FROM jobs WHERE workflow_id IS NOT NULL GROUP BY 1, 2;

INSERT INTO failure_groups
SELECT
    failure_group, queue, min(wire_name), 'Boom: …', min(at), max(at),
    count(*) FILTER (WHERE terminal_at IS NULL), count(*) FILTER (WHERE state = 'DeadLettered'),
    count(*) FILTER (WHERE state = 'Quarantined'), max(at) FILTER (WHERE terminal_at IS NOT NULL)
FROM jobs WHERE failure_group IS NOT NULL GROUP BY 1, 2;

INSERT INTO schedules (
    schedule_id, queue, cron, time_zone, wire_name, payload, tags, retry, catch_up, no_overlap, put_at, settled_until,
    next_due, skipped_count, partition, sequence, last_job_id, last_job_state
)
SELECT DISTINCT ON (schedule_id)
    schedule_id, queue, '30 * * * *', 'UTC', wire_name, '{"to": "all"}'::json, '[]'::json, '{"max_attempts": 10}'::json,
    'Skip', false, now(), now(), date_trunc('hour', now()) + interval '90 min', 0, 0, 1, job_id, state
FROM jobs WHERE schedule_id IS NOT NULL ORDER BY schedule_id, at DESC;

INSERT INTO queue_activity
SELECT
    minute, 60, queue, wire_name, 7, 7, 6, 1, 0, 0, 0, 0, array_fill(1::bigint, '{19}'), array_fill(1::bigint, '{19}')
FROM (SELECT DISTINCT ON (wire_name) wire_name, queue FROM job_counts) AS type,
    generate_series(date_trunc('minute', now()) - $hours * interval '1 hour', now(), interval '1 minute') AS minute;

INSERT INTO worker_shares
SELECT 'host-' || host, partition, now(), now(), 1, 5, 0, 0, now()
FROM generate_series(0, 299) AS host, generate_series(0, 11) AS partition;

INSERT INTO audit
SELECT
    partition, sequence, CASE WHEN sequence % 100 = 0 THEN 'ann' ELSE 'bot' END, 'requeue', job_id, at, 'Requeued',
    'bulk-' || sequence / 10000 || '-' || sequence
FROM jobs WHERE sequence % 2 = 0;

INSERT INTO step_notes (job_id, name, kind, attempt, error, failure_group, failed_at)
SELECT job_id, 'step-' || step, 'step', 1, 'Boom', 'step-' || md5(wire_name), enqueued_at
FROM (SELECT * FROM jobs WHERE state = 'Scheduled' LIMIT $number / 40) AS waiting, generate_series(1, 4) AS step;
