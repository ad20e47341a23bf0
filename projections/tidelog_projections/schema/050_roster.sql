-- Compatible with version 48.
-- A row for each worker and each partition in which it serves a queue. The view `workers` adds them up.
-- A row is deleted 7 days after its worker has left.
CREATE TABLE IF NOT EXISTS roster (
    worker_id       text COLLATE "C" NOT NULL,
    partition       integer NOT NULL,
    application     text,                  -- `app NAME`, or `app` if it has no name
    digest          text,                  -- of what its code declares
    queues          text[] NOT NULL,       -- the queues that it serves
    slots           bigint,                -- how many jobs it runs at most
    rests           json NOT NULL,         -- the jobs that it leaves to others, because it only fails them
    first_joined_at timestamptz NOT NULL,
    joined_at       timestamptz NOT NULL,  -- later than `first_joined_at` if it has left and returned
    left_at         timestamptz,
    left_because    text,                  -- `Stopped`, `Died` or `Silent`
    PRIMARY KEY (worker_id, partition)
);
CREATE INDEX IF NOT EXISTS roster_live ON roster (partition) WHERE left_at IS NULL;

-- The job types that workers have declared. A row stays while no worker runs, until its application is retired.
CREATE TABLE IF NOT EXISTS job_types (
    wire_name   text COLLATE "C" NOT NULL,
    application text COLLATE "C" NOT NULL,  -- `app NAME`, or `app` if it has no name
    partition   integer NOT NULL,           -- of its queue. A type that moves to another may have two rows for a moment
    queue       text COLLATE "C" NOT NULL,
    declaration json NOT NULL,              -- as in the event `job_type_declared`
    PRIMARY KEY (wire_name, application, partition)
);

ALTER TABLE projection_position ADD COLUMN IF NOT EXISTS roster_sequence bigint NOT NULL DEFAULT -1; -- equals `sequence` unless a projector has skipped events about workers and job types
ALTER TABLE projection_position ADD COLUMN IF NOT EXISTS roster_since timestamptz; -- the tables may lack workers from before this time

-- Each new table gets the grants of those that show the same names, in place of default privileges. Where row security
-- or grants by column limit a role, it gets them only if it is a writer. Row security without a policy would stop a projector.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        WITH models (added, model) AS (
            VALUES ('roster', 'worker_shares'), ('roster', 'workers'), ('job_types', 'job_counts')
        ), given AS (
            SELECT added, relkind, grantee, privilege_type, is_by_column OR relrowsecurity AS is_limited
            FROM models JOIN pg_class ON oid = to_regclass(model), LATERAL (
                SELECT relacl, false UNION ALL SELECT attacl, true FROM pg_attribute WHERE attrelid = pg_class.oid
            ) AS lists (list, is_by_column), aclexplode(list)
        )
        SELECT format('REVOKE ALL ON %s FROM %s', added, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM models JOIN pg_class ON oid = to_regclass(added), aclexplode(relacl) WHERE grantee <> relowner
        UNION
        SELECT format('GRANT %s ON %s TO %s', privilege_type, added, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM given
        WHERE (relkind = 'r' OR privilege_type = 'SELECT') AND (
            NOT is_limited OR (added, grantee) IN (SELECT added, grantee FROM given WHERE relkind = 'r' AND privilege_type = 'INSERT')
        )
        UNION
        SELECT format(
            'GRANT %s (roster_sequence, roster_since) ON projection_position TO %s',
            privilege_type, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        )
        FROM pg_attribute, aclexplode(attacl) WHERE attrelid = to_regclass('projection_position') AND attname = 'sequence'
        ORDER BY 1 DESC -- revokes first
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
