-- Roles with grants on single columns need the columns and the table that migrations 35 to 37 have added.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT %s (%I) ON %s TO %s', privilege_type, new.attname, target, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM (VALUES
            ('job_steps', 'value', 'job_steps', 'marks'),
            ('job_steps', 'value', 'step_notes', '%'),
            ('jobs', 'first_worker_id', 'jobs', 'is_follow_up'),
            ('lost_jobs', 'record', 'lost_jobs', 'is_follow_up|may_have_ended')
        ) AS added (source, model, target, columns)
        JOIN pg_attribute new ON new.attrelid = to_regclass(target) AND new.attname SIMILAR TO columns
        JOIN pg_attribute old ON old.attrelid = to_regclass(source) AND old.attname = model, aclexplode(old.attacl)
        WHERE new.attnum > 0 AND NOT new.attisdropped AND (privilege_type <> 'SELECT' OR target IN ('job_steps', 'lost_jobs'))
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;

-- Migration 37 has turned row security on without a policy, which stops a projector that does not own `step_notes`. So the
-- roles that may insert notes get their policies of `job_steps`. Only `job_id` means the same in both tables: a policy that
-- reads another column, or the whole row, allows no note.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format(
            'CREATE POLICY %I ON step_notes AS %s FOR %s TO %s %s', polname, permissive, cmd, grantees,
            (SELECT string_agg(format('%s (%s)', clause, CASE
                WHEN test = 'true' THEN test
                WHEN concat(polqual, polwithcheck) LIKE '%:varattno 0 %' OR EXISTS (
                    SELECT FROM pg_depend JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
                    WHERE (classid, objid, refobjid) = (p.tableoid, p.oid, polrelid) AND attname <> 'job_id'
                ) THEN 'false'
                ELSE format('(SELECT %s FROM (SELECT step_notes.job_id) AS job_steps)', test)
            END), ' ' ORDER BY clause)
            FROM (VALUES ('USING', qual), ('WITH CHECK', with_check)) AS clauses (clause, test) WHERE test IS NOT NULL)
        )
        FROM pg_class notes, pg_policy p
        JOIN pg_policies ON (schemaname, tablename, policyname) = (current_schema(), 'job_steps', polname), LATERAL (
            SELECT string_agg(DISTINCT coalesce(nullif(role, 0)::regrole::text, 'PUBLIC'), ', ') AS grantees
            FROM unnest(polroles) AS named, unnest(named || ARRAY(SELECT grantee FROM aclexplode(relacl))) AS role
            WHERE (named IN (0, role) OR pg_has_role(role, named, 'USAGE'))
                AND (NOT polpermissive OR has_any_column_privilege(role, notes.oid, 'INSERT')) AND role <> relowner
        ) AS writers
        WHERE notes.oid = to_regclass('step_notes') AND relrowsecurity AND polrelid = to_regclass('job_steps')
            AND grantees IS NOT NULL AND NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = notes.oid)
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;

-- The commands, steps and ends of jobs that the tables had, and the log lacked, at a restore or a rebuild.
-- `tidelog repeat-lost` removes the commands that it has repeated. Delete the other rows when you have dealt with them.
CREATE TABLE lost_changes (
    partition   integer NOT NULL,
    at          timestamptz NOT NULL,
    sequence    bigint NOT NULL,  -- in the lost log; -1 for a step
    action      text NOT NULL,    -- as in `audit`, or step, no_return or end
    target      text COLLATE "C" NOT NULL, -- a job, a queue or a schedule
    name        text NOT NULL,    -- of a step or a handler's signal; the state of an end; otherwise empty
    value       json,             -- of a step or a signal, as it was stored; otherwise the `detail` of `audit`
    actor       text,
    command_id  text,
    enqueued_at timestamptz,      -- of the job; null if it had been purged
    saved_at    timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (partition, at, sequence, action, target, name)
);
CREATE INDEX lost_changes_by_target ON lost_changes (target);

-- It has rows of three tables, so it gets the grants that all of them have, in place of default privileges.
-- Row security has no policy here, and hides all rows.
DO $$
DECLARE
    sources oid[] := ARRAY[to_regclass('jobs'), to_regclass('job_steps'), to_regclass('audit')];
    statement text;
BEGIN
    FOR statement IN
        SELECT 'REVOKE ALL ON lost_changes FROM ' || coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
        FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass('lost_changes') AND grantee <> relowner
        UNION
        SELECT format('GRANT %s ON lost_changes TO %s', privilege_type, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM pg_class, aclexplode(relacl) WHERE oid = ANY(sources) GROUP BY privilege_type, grantee HAVING count(DISTINCT oid) = 3
        UNION
        SELECT 'ALTER TABLE lost_changes ENABLE ROW LEVEL SECURITY' FROM pg_class WHERE oid = ANY(sources) AND relrowsecurity
        ORDER BY 1 DESC -- revokes first
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
