-- Compatible with version 43.
-- An older change of a debounce must stay recognizable after the newer jobs were purged. The mark names its job, because a
-- rebuild of 0.10.0 leaves it in the row even if another job has taken that id.
ALTER TABLE jobs ADD COLUMN IF NOT EXISTS superseded_sequence bigint; -- equals `enqueue_sequence` once a newer job of its queue with its `unique_key` was purged, unless a projector before 0.11.0 handled that purge

-- Roles with grants on single columns get the same for the new column as for `replaces`.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT %s (superseded_sequence) ON %s TO %s', privilege_type, attrelid::regclass, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_attribute, aclexplode(attacl) WHERE attrelid = to_regclass('jobs') AND attname = 'replaces'
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
