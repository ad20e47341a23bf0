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
