-- Compatible with version 44.
-- The concurrency keys that have a pause, a limit, a rate or a weight of their own. Other keys have no row.
CREATE TABLE IF NOT EXISTS key_controls (
    queue             text COLLATE "C" NOT NULL,  -- or `*` for a pause in all queues, which has a row for each partition
    concurrency_key   text COLLATE "C" NOT NULL,
    partition         integer NOT NULL,
    paused_at         timestamptz,       -- null if it is not paused
    paused_by         text,
    paused_until      timestamptz,       -- when the pause ends by itself
    concurrency_limit bigint,            -- in place of the `key_limit` of the queue
    rate_limit        integer,           -- in place of the `key_rate_limit` of the queue
    rate_window       double precision,  -- in seconds
    rate_burst        integer,
    weight            integer NOT NULL,
    set_at            timestamptz,       -- when the limit, the rate or the weight was last changed
    set_by            text,
    PRIMARY KEY (queue, concurrency_key, partition)
);
CREATE INDEX IF NOT EXISTS key_controls_paused ON key_controls (queue, concurrency_key) WHERE paused_at IS NOT NULL;

-- It names tenants, so it gets the grants of `jobs` and its `concurrency_key`, in place of default privileges.
-- Row security has no policy here, and hides all rows.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT 'REVOKE ALL ON key_controls FROM ' || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass('key_controls') AND grantee <> relowner
        UNION
        SELECT format('GRANT %s ON key_controls TO %s', privilege_type, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass('jobs')
        UNION
        SELECT 'GRANT SELECT ON key_controls TO ' || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_attribute, aclexplode(attacl)
        WHERE attrelid = to_regclass('jobs') AND attname = 'concurrency_key' AND privilege_type = 'SELECT'
        UNION
        SELECT 'ALTER TABLE key_controls ENABLE ROW LEVEL SECURITY' FROM pg_class WHERE oid = to_regclass('jobs') AND relrowsecurity
        ORDER BY 1 DESC -- revokes first
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
