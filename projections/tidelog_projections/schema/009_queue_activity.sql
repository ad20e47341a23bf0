ALTER TABLE jobs ADD COLUMN leased_at timestamptz; -- when the newest attempt began
ALTER TABLE jobs_archive ADD COLUMN leased_at timestamptz; -- when the last attempt began

-- A view replaces it.
DROP TABLE queue_stats;

-- What happened to the jobs of a queue and job type within a minute. After two days, minutes are merged into hours,
-- which are kept for 30 days. To read percentiles over several rows, add their histograms:
-- `percentile(sum_histograms(wait), 0.95)`.
CREATE TABLE queue_activity (
    window_start   timestamptz NOT NULL,
    window_seconds integer NOT NULL, -- 60 or 3600
    queue          text COLLATE "C" NOT NULL,
    wire_name      text NOT NULL,
    enqueued       bigint NOT NULL,
    started        bigint NOT NULL,  -- attempts
    succeeded      bigint NOT NULL,
    failed         bigint NOT NULL,  -- attempts: retried, dead-lettered, or their lease expired
    expired        bigint NOT NULL,  -- attempts whose lease expired
    dead_lettered  bigint NOT NULL,
    quarantined    bigint NOT NULL,
    cancelled      bigint NOT NULL,
    wait           bigint[] NOT NULL, -- histogram of the time from due to lease
    run            bigint[] NOT NULL, -- histogram of the time from lease to success or failure
    PRIMARY KEY (window_start, window_seconds, queue, wire_name)
) WITH (fillfactor = 50);
