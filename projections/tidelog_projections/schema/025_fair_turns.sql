-- Fair turns, a rate for each key, timed pauses, and jobs that missed their deadline (docs/contract.md, section 3).
ALTER TABLE queues ADD COLUMN paused_until timestamptz; -- when the pause ends by itself
ALTER TABLE queues ADD COLUMN fair boolean NOT NULL DEFAULT false; -- whether concurrency keys take turns
ALTER TABLE queues ADD COLUMN key_rate_limit integer; -- jobs with the same `concurrency_key` that start in each window of time
ALTER TABLE queues ADD COLUMN key_rate_window double precision; -- seconds
ALTER TABLE queues ADD COLUMN key_rate_burst integer; -- those that may start at once

ALTER TABLE queue_activity ADD COLUMN dropped bigint NOT NULL DEFAULT 0; -- of `cancelled`: those whose deadline passed

-- `queue_activity` with percentiles, in seconds: waiting is from due to lease, running from lease to success or
-- failure. Null if there was nothing to measure.
CREATE OR REPLACE VIEW queue_stats AS
SELECT
    queue,
    wire_name,
    window_start,
    window_seconds,
    enqueued,
    started,
    succeeded,
    failed,
    expired,
    dead_lettered,
    quarantined,
    cancelled,
    percentile(wait, 0.5) AS wait_p50,
    percentile(wait, 0.95) AS wait_p95,
    percentile(run, 0.5) AS run_p50,
    percentile(run, 0.95) AS run_p95,
    least(now(), window_start + window_seconds * interval '1 second') AS updated_at, -- the end of the window, or now
    dropped
FROM queue_activity
UNION ALL
SELECT queue, wire_name, window_start, window_seconds, enqueued, started, succeeded, failed, 0, dead_lettered,
    quarantined, cancelled, wait_p50, wait_p95, run_p50, run_p95, updated_at, 0
FROM earlier_queue_stats;
