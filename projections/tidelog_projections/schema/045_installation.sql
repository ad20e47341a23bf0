-- Compatible with version 44.
-- Only projectors of 0.2.0 inserted through this view. `functions.sql` creates the trigger again, for deletes alone.
DROP TRIGGER IF EXISTS write_transition ON job_transitions;

-- What the installation remembers of itself, in one row. The log does not have it, so a rebuild keeps the table.
CREATE TABLE IF NOT EXISTS installation (
    is_this_one        boolean PRIMARY KEY DEFAULT true CHECK (is_this_one),
    has_had_folder     boolean NOT NULL DEFAULT false,  -- a folder of large values, which is then never made silently
    acknowledged_until timestamptz                      -- the newest loss that `tidelog doctor --acknowledge` has seen
);

-- It has nothing of jobs, and whoever examines the tables reads it. Those who write the positions may write it too.
GRANT SELECT ON installation TO PUBLIC;
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT %s ON installation TO %s', privilege_type, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass('projection_position')
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
