-- What handlers have emitted. Workers write these rows. The log does not have them, so a rebuild keeps the table.
CREATE TABLE job_values (
    job_id    text COLLATE "C" NOT NULL,
    lease     bigint NOT NULL,   -- of the attempt
    part      integer NOT NULL,  -- the number of the row within the attempt
    partition integer NOT NULL,
    total     integer NOT NULL,  -- the bytes of the job's rows up to this one
    kind      text NOT NULL,     -- begin, values, finish, withdraw, resume or drop
    step      text,              -- null in a handler without steps
    value     bytea,             -- a JSON list of values, or its envelope; for `begin`, the names of the recorded steps
    PRIMARY KEY (job_id, lease, part)
);

-- The table gets the grants of `job_steps`, in place of default privileges. Among grants on single columns, a column
-- gets those of the column that tells as much. Row security has no policy here, and hides all rows.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT 'REVOKE ALL ON job_values FROM ' || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass('job_values') AND grantee <> relowner
        UNION
        SELECT format('GRANT %s ON job_values TO %s', privilege_type, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass('job_steps')
        UNION
        SELECT format('GRANT SELECT (%s) ON job_values TO %s', columns, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM (VALUES ('job_id', 'job_id, lease, part, partition, total, kind'), ('name', 'step'), ('value', 'value')) AS new (model, columns)
        JOIN pg_attribute ON attrelid = to_regclass('job_steps') AND attname = model, aclexplode(attacl)
        WHERE privilege_type = 'SELECT'
        UNION
        SELECT 'ALTER TABLE job_values ENABLE ROW LEVEL SECURITY' FROM pg_class WHERE oid = to_regclass('job_steps') AND relrowsecurity
        ORDER BY 1 DESC -- revokes first
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
