-- A requeue or revive of a list must know which jobs are older changes of a debounce.
ALTER TABLE jobs ADD COLUMN replaces boolean; -- true if it has a `unique_key` and its `on_conflict` was not Reject, unless a release before 0.10.0 wrote the event or the row
CREATE INDEX CONCURRENTLY jobs_by_unique_key ON jobs (queue, unique_key, enqueue_sequence) WHERE unique_key IS NOT NULL;

-- Roles with grants on single columns get the same for the new column as for `unique_key`.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT %s (replaces) ON %s TO %s', privilege_type, attrelid::regclass, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_attribute, aclexplode(attacl) WHERE attrelid = to_regclass('jobs') AND attname = 'unique_key'
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
