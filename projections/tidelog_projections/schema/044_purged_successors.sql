-- An older change of a debounce must stay recognizable after the newer jobs were purged.
ALTER TABLE jobs ADD COLUMN had_successor boolean; -- true once a newer job of its queue with its `unique_key` was purged, unless a projector before 0.11.0 handled that purge

-- Roles with grants on single columns get the same for the new column as for `replaces`.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT %s (had_successor) ON %s TO %s', privilege_type, attrelid::regclass, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_attribute, aclexplode(attacl) WHERE attrelid = to_regclass('jobs') AND attname = 'replaces'
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
