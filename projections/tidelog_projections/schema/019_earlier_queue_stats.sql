-- The rows that `tidelog stats` of release 0.1.0 wrote. If there were any, this table exists: see `old_stats.py`.
-- They have percentiles, not histograms, so they do not fit into `queue_activity`. A rebuild counts them again.
CREATE TABLE IF NOT EXISTS earlier_queue_stats (
    queue          text COLLATE "C" NOT NULL,
    wire_name      text NOT NULL,
    window_start   timestamptz NOT NULL,
    window_seconds integer NOT NULL,
    enqueued       bigint NOT NULL,
    started        bigint NOT NULL,
    succeeded      bigint NOT NULL,
    failed         bigint NOT NULL,
    dead_lettered  bigint NOT NULL,
    quarantined    bigint NOT NULL,
    cancelled      bigint NOT NULL,
    wait_p50       double precision,
    wait_p95       double precision,
    run_p50        double precision,
    run_p95        double precision,
    updated_at     timestamptz NOT NULL
);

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
    least(now(), window_start + window_seconds * interval '1 second') AS updated_at -- the end of the window, or now
FROM queue_activity
UNION ALL
SELECT queue, wire_name, window_start, window_seconds, enqueued, started, succeeded, failed, 0, dead_lettered,
    quarantined, cancelled, wait_p50, wait_p95, run_p50, run_p95, updated_at
FROM earlier_queue_stats;
