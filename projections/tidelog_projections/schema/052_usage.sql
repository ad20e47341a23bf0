-- Compatible with version 48.
-- What the jobs of each concurrency key have used in each hour. A row is kept for 450 days, even if the log is not.
CREATE TABLE IF NOT EXISTS usage_by_hour (
    window_start         timestamptz NOT NULL,
    concurrency_key      text COLLATE "C" NOT NULL,  -- empty for the jobs without a key
    queue                text COLLATE "C" NOT NULL,
    wire_name            text COLLATE "C" NOT NULL,
    partition            integer NOT NULL,           -- of its queue
    jobs                 bigint NOT NULL,            -- how many were enqueued
    succeeded            bigint NOT NULL,
    failed               bigint NOT NULL,            -- dead-lettered or quarantined
    cancelled            bigint NOT NULL,
    attempts             bigint NOT NULL,            -- how many have ended, even with a snooze or a durable wait
    failed_attempts      bigint NOT NULL,
    wait_seconds         numeric NOT NULL,           -- how long their jobs were due before these attempts
    longest_wait_seconds numeric NOT NULL,
    work_seconds         numeric NOT NULL,           -- how long the handlers have worked in these attempts
    PRIMARY KEY (window_start, concurrency_key, queue, wire_name, partition)
) WITH (fillfactor = 90);

-- The sums of `usage_by_hour` for each day in UTC. Both tables are written by the same statement.
CREATE TABLE IF NOT EXISTS usage_by_day (
    LIKE usage_by_hour,
    PRIMARY KEY (window_start, concurrency_key, queue, wire_name, partition)
) WITH (fillfactor = 90);

-- For which time the tables of usage have all events of each partition.
CREATE TABLE IF NOT EXISTS usage_coverage (
    partition      integer PRIMARY KEY,
    complete_until timestamptz NOT NULL DEFAULT 'epoch',  -- the events before this time are counted, except in `gaps`
    gaps           tstzmultirange NOT NULL DEFAULT '{}',  -- the hours whose rows may lack events
    first_event_at timestamptz,                           -- of the first event that was read
    last_event_at  timestamptz,                           -- of the last event that was read
    sequence       bigint NOT NULL DEFAULT -1             -- of that event
);

-- The tables name tenants, so they get the grants of `jobs` and its `concurrency_key`, in place of default privileges.
-- If `jobs` has row security, only writers get them. Row security without a policy would stop a projector, and
-- would show a reader no usage instead of an error. A second run leaves the grants of tables that are in use.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        WITH added (name) AS (
            SELECT unnest('{usage_by_hour, usage_by_day, usage_coverage}'::text[]) WHERE NOT EXISTS (SELECT FROM usage_coverage)
        ), given AS (
            SELECT grantee, privilege_type, relrowsecurity OR attname <> 'concurrency_key' AS is_limited
            FROM pg_class, LATERAL (
                SELECT relacl, 'concurrency_key' UNION ALL SELECT attacl, attname FROM pg_attribute WHERE attrelid = pg_class.oid
            ) AS lists (list, attname), aclexplode(list)
            WHERE oid = to_regclass('jobs')
        )
        SELECT format('REVOKE ALL ON %s FROM %s', name, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM added JOIN pg_class ON oid = to_regclass(name), aclexplode(relacl) WHERE grantee <> relowner
        UNION
        SELECT format('GRANT %s ON %s TO %s', privilege_type, name, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM added, given
        WHERE NOT is_limited OR grantee IN (SELECT grantee FROM given WHERE privilege_type = 'INSERT')
        ORDER BY 1 DESC -- revokes first
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
