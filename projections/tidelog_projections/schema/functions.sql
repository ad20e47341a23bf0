-- The current functions, views and triggers of the projection. The numbered files create its tables.
--
--   1. Statistics   `queue_activity` has histograms, and the view `queue_stats` shows their percentiles.
--   2. Workers      The view `workers` adds up the rows that each partition has in `worker_shares` and `roster`.
--   3. History      The view `job_transitions` shows the transitions in the row of a job, and all others.
--   4. Data keys    Triggers merge the rows of backups, in any order, without bringing back an erased key.
--
-- Every upgrade runs this file after the numbered ones, so a change here needs a new numbered file, even one with only a
-- comment. A view can only get new columns, at its end.
--
-- Names are not qualified: the search path is set to the schema to create, `tidelog` or that of a rebuild.

-- ======== 1. Statistics =============================================================================================

-- A histogram has 19 counts: of durations up to 5, 10, 25, 50, 100, 250 and 500 ms, 1, 2.5, 5, 10 and 30 s,
-- 1, 5 and 15 min, 1, 2 and 6 h, and longer.

-- The duration in seconds that a share (0 to 1) of a histogram stays within, interpolated between the two limits of
-- its bucket; 6 h for what took longer. Null for an empty histogram.
CREATE OR REPLACE FUNCTION percentile(histogram bigint[], share double precision) RETURNS double precision
LANGUAGE sql IMMUTABLE PARALLEL SAFE AS $$
    SELECT shortest + (longest - shortest) * (wanted - earlier) / count
    FROM (
        SELECT
            number, count, shortest, longest,
            sum(count) OVER (ORDER BY number) - count AS earlier,
            sum(count) OVER () * share AS wanted
        FROM unnest(
            histogram,
            '{0, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600, 7200, 21600}'::float8[],
            '{.005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60, 300, 900, 3600, 7200, 21600, 21600}'::float8[]
        ) WITH ORDINALITY AS bucket (count, shortest, longest, number)
    ) AS buckets
    WHERE count > 0 AND earlier + count >= wanted
    ORDER BY number
    LIMIT 1
$$;

CREATE OR REPLACE FUNCTION add_histograms(bigint[], bigint[]) RETURNS bigint[]
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE AS $$
    SELECT array_agg(a + b ORDER BY number) FROM unnest($1, $2) WITH ORDINALITY AS both_counts (a, b, number)
$$;

CREATE OR REPLACE AGGREGATE sum_histograms(bigint[]) (
    SFUNC = add_histograms, STYPE = bigint[], COMBINEFUNC = add_histograms, PARALLEL = SAFE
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
    least(now(), window_start + window_seconds * interval '1 second') AS updated_at, -- the end of the window, or now
    dropped
FROM queue_activity
UNION ALL
SELECT queue, wire_name, window_start, window_seconds, enqueued, started, succeeded, failed, 0, dead_lettered,
    quarantined, cancelled, wait_p50, wait_p95, run_p50, run_p95, updated_at, 0
FROM earlier_queue_stats;

-- ======== 2. Workers ================================================================================================

-- Every worker that has joined a partition or got a job. `leases` is how many jobs it runs now, `last_seen` when it last
-- joined, stopped, got a job, or sent a heartbeat or report that changed something. `left_at` and `left_because` are null
-- while it serves a queue. A worker that runs nothing is deleted 7 days after it has left.
CREATE OR REPLACE VIEW workers AS
SELECT
    worker_id,
    min(first_seen) AS first_seen,
    max(last_seen) AS last_seen,
    sum(leases)::bigint AS leases,
    sum(succeeded)::bigint AS succeeded,
    sum(failed)::bigint AS failed,
    sum(expired)::bigint AS expired,
    max(lease_expiry) FILTER (WHERE leases > 0) AS lease_expiry, -- null if it runs nothing
    (array_agg(application ORDER BY joined_at DESC NULLS LAST))[1] AS application,
    (array_agg(digest ORDER BY joined_at DESC NULLS LAST))[1] AS digest,
    (array_agg(slots ORDER BY joined_at DESC NULLS LAST))[1] AS slots,
    ARRAY(SELECT unnest(queues) FROM roster r WHERE r.worker_id = parts.worker_id AND r.left_at IS NULL ORDER BY 1) AS queues,
    (SELECT coalesce(json_agg(rest), '[]') FROM roster r, json_array_elements(rests) AS rest WHERE r.worker_id = parts.worker_id) AS rests,
    (array_agg(left_at ORDER BY left_at DESC) FILTER (WHERE joined_at IS NOT NULL))[1] AS left_at,
    (array_agg(left_because ORDER BY left_at DESC) FILTER (WHERE joined_at IS NOT NULL))[1] AS left_because
FROM (
        SELECT worker_id, first_seen, last_seen, leases, succeeded, failed, expired, lease_expiry, NULL::text AS application,
            NULL::text AS digest, NULL::bigint AS slots, NULL::timestamptz AS joined_at, NULL::timestamptz AS left_at,
            NULL::text AS left_because
        FROM worker_shares
        UNION ALL
        SELECT worker_id, first_joined_at, CASE left_because WHEN 'Stopped' THEN left_at ELSE joined_at END,
            0, 0::bigint, 0::bigint, 0::bigint, NULL::timestamptz, application, digest, slots, joined_at, left_at, left_because
        FROM roster
) AS parts
GROUP BY worker_id;

-- ======== 3. History ================================================================================================

-- Most jobs are enqueued, leased once, and succeed. The job's row has these three transitions, and `stored_transitions`
-- has all others. If `021_first_steps.sql` has kept the table of this name, the table stays in place of the view.
--
-- No branch has a WHERE of its own. With one, a join with this view would scan `jobs`.
CREATE OR REPLACE VIEW job_transitions AS
SELECT * FROM (
    SELECT job_id, ordinal, at, type, state, attempt, worker_id, actor, due_time, lease_expiry, error,
        failure_detail, terminal_cause, partition, sequence
    FROM stored_transitions
    UNION ALL
    SELECT job_id, 0, enqueued_at, 'enqueued', 'Scheduled', 0, NULL, NULL, first_due_time, NULL, NULL,
        NULL, NULL, partition, CASE WHEN first_due_time IS NOT NULL THEN enqueue_sequence END
    FROM jobs
    UNION ALL
    SELECT job_id, 1, first_leased_at, 'leased', 'Leased', 1, first_worker_id, NULL, NULL, first_lease_expiry, NULL,
        NULL, NULL, partition, first_lease_sequence
    FROM jobs
    UNION ALL
    SELECT job_id, 2, terminal_at, 'succeeded', 'Succeeded', 1, first_worker_id, NULL, NULL, NULL, NULL,
        NULL, NULL, partition, first_success_sequence
    FROM jobs
) AS steps WHERE sequence IS NOT NULL;

-- Projectors delete the oldest transitions of a job through the view.
CREATE OR REPLACE FUNCTION write_transition() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM stored_transitions WHERE job_id = OLD.job_id AND ordinal = OLD.ordinal;
    IF NOT FOUND THEN
        UPDATE jobs SET
            first_due_time = CASE WHEN OLD.ordinal <> 0 THEN first_due_time END,
            first_lease_sequence = CASE WHEN OLD.ordinal <> 1 THEN first_lease_sequence END,
            first_success_sequence = CASE WHEN OLD.ordinal <> 2 THEN first_success_sequence END
        WHERE job_id = OLD.job_id;
    END IF;
    RETURN OLD;
END
$$;

DO $$
BEGIN
    IF (SELECT relkind FROM pg_class WHERE oid = to_regclass('job_transitions')) = 'v'
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = 'write_transition'::regproc)
    THEN
        CREATE TRIGGER write_transition INSTEAD OF DELETE ON job_transitions
        FOR EACH ROW EXECUTE FUNCTION write_transition();
    END IF;
END $$;

-- ======== 4. Data keys ==============================================================================================

-- Merges a row of a backup into `data_keys`. An erased key stays out, and so does one that the table has. If the name
-- has another key by now, the row gets a line feed and its creation time after the name, because names are unique.
CREATE OR REPLACE FUNCTION merge_data_key() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    key_name text COLLATE "C" := split_part(NEW.name, E'\n', 1);
BEGIN
    PERFORM pg_advisory_xact_lock(x'71DE0020'::integer);  -- `erase` waits for the restore, or it would miss this row
    IF EXISTS (SELECT FROM tidelog.erasures WHERE name = key_name AND erased_at >= NEW.created_at) THEN
        UPDATE tidelog.erasures SET key_ids = CASE WHEN NEW.key_id IS NOT NULL THEN key_ids || NEW.key_id END
        WHERE name = key_name AND erased_at >= NEW.created_at
            AND key_ids IS NOT NULL AND (NEW.key_id = ANY (key_ids)) IS NOT TRUE;
        RETURN NULL;
    END IF;
    IF EXISTS (
        SELECT FROM tidelog.data_keys WHERE name >= key_name AND name < key_name || ' ' AND created_at = NEW.created_at
    ) THEN
        RETURN NULL;
    END IF;
    IF EXISTS (SELECT FROM tidelog.data_keys WHERE name = NEW.name) THEN
        NEW.name := key_name || E'\n' || extract(epoch FROM NEW.created_at);
    END IF;
    RETURN NEW;
END
$$;

-- Applies a restored mark to the keys that were restored before it. They are merged once more, so the result is the same
-- as if they had come second.
CREATE OR REPLACE FUNCTION merge_erasure() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    stored tidelog.data_keys;
BEGIN
    PERFORM pg_advisory_xact_lock(x'71DE0020'::integer);
    FOR stored IN
        SELECT * FROM tidelog.data_keys WHERE name >= NEW.name AND name < NEW.name || ' ' AND created_at <= NEW.erased_at
    LOOP
        DELETE FROM tidelog.data_keys WHERE name = stored.name;
        INSERT INTO tidelog.data_keys (name, wrapped, created_at, key_id)
        VALUES (stored.name, stored.wrapped, stored.created_at, stored.key_id);
    END LOOP;
    RETURN NULL;
END
$$;

-- Clients leave `created_at` and `erased_at` to their defaults, so only restored rows reach the functions.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = 'merge_data_key'::regproc) THEN
        CREATE TRIGGER merge_backup BEFORE INSERT ON data_keys
        FOR EACH ROW WHEN (NEW.created_at <> now()) EXECUTE FUNCTION merge_data_key();
    END IF;
    IF current_schema() <> 'tidelog' THEN  -- a rebuild keeps the old ones
        DROP TABLE earlier_keys;
        DROP FUNCTION merge_erasure;
    ELSIF NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = 'merge_erasure'::regproc) THEN
        CREATE TRIGGER merge_backup AFTER INSERT ON erasures
        FOR EACH ROW WHEN (NEW.erased_at <> now()) EXECUTE FUNCTION merge_erasure();
    END IF;
END $$;
