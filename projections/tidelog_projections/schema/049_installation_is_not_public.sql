-- Compatible with version 48.
REVOKE SELECT ON installation FROM PUBLIC;

-- Whoever reads this table also reads the positions, so the readers of those keep their access. They get the columns,
-- since an upgrade undoes new grants on the whole of an existing table.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT DISTINCT format(
            'GRANT SELECT (has_had_folder, acknowledged_until) ON installation TO %s',
            coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        )
        FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid, aclexplode(relacl || attacl)
        WHERE pg_class.oid = to_regclass('projection_position') AND privilege_type = 'SELECT' AND grantee <> relowner
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
