-- Compatible with version 44.
ALTER TABLE queues ADD COLUMN IF NOT EXISTS declared_limits json; -- the limits that workers declare, or null
ALTER TABLE queues ADD COLUMN IF NOT EXISTS overrides json; -- the `overrides` of the last `limits_declared`, or null

-- Roles with grants on single columns get the same for the new columns as for `concurrency_limit`.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT %s (declared_limits, overrides) ON %s TO %s', privilege_type, attrelid::regclass, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_attribute, aclexplode(attacl) WHERE attrelid = to_regclass('queues') AND attname = 'concurrency_limit'
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
