-- A cancel with a snapshot must know whether a job had its tags at the dry run.
ALTER TABLE jobs ADD COLUMN tagged_sequence bigint; -- of the last failed attempt that gave the job a new tag; null if none is known

-- Roles with grants on single columns get the same for the new column as for `sequence`.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT %s (tagged_sequence) ON jobs TO %s', privilege_type, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_attribute, aclexplode(attacl) WHERE attrelid = to_regclass('jobs') AND attname = 'sequence'
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
