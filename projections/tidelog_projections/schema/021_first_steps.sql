-- Most jobs are enqueued, leased once, and succeed. The job's row now has these three steps, and `job_transitions`
-- becomes a view of them and of the table `stored_transitions`, which has all others. No row is rewritten.

-- Internal. Each is null unless the row has that step, and does not change once it is set. So the steps stay true,
-- whatever a projector of 0.2.0 does with the job later.
ALTER TABLE jobs
    ADD COLUMN first_due_time timestamptz,
    ADD COLUMN first_leased_at timestamptz,
    ADD COLUMN first_lease_expiry timestamptz,
    ADD COLUMN first_lease_sequence bigint,
    ADD COLUMN first_success_sequence bigint,
    ADD COLUMN first_worker_id text;

DO $migration$
DECLARE
    original regclass := 'job_transitions';
    statement text;
BEGIN
    -- Views, indexes, triggers, policies, publications and grants of single columns follow a renamed table, and
    -- would miss steps. If a user has any, the table stays, and projectors write all steps to it until a rebuild.
    LOCK TABLE job_transitions;
    IF EXISTS (
        SELECT FROM pg_depend
        WHERE refclassid = 'pg_class'::regclass AND refobjid = original AND deptype <> 'i'
            AND (classid, deptype) <> ('pg_constraint'::regclass, 'a')
            AND (classid, objid) IS DISTINCT FROM ('pg_class'::regclass, to_regclass('job_transitions_hanging'))
        UNION ALL SELECT FROM pg_attribute WHERE attrelid = original AND attacl IS NOT NULL
        UNION ALL SELECT FROM pg_class WHERE oid = original AND relrowsecurity
        UNION ALL SELECT FROM pg_publication_tables WHERE schemaname = 'tidelog' AND schemaname = current_schema()
            AND tablename = 'job_transitions'
    ) THEN
        RETURN;
    END IF;

    ALTER TABLE job_transitions RENAME TO stored_transitions;

    -- No branch has a WHERE of its own. With one, a join with this view would scan `jobs`.
    CREATE VIEW job_transitions AS
    SELECT * FROM (
        SELECT job_id, ordinal, at, type, state, attempt, worker_id, actor, due_time, lease_expiry, error,
            failure_detail, terminal_cause, partition, sequence
        FROM stored_transitions
        UNION ALL
        SELECT job_id, 0, enqueued_at, 'enqueued', 'Scheduled', 0, NULL, NULL, first_due_time, NULL, NULL,
            NULL, NULL, partition, CASE WHEN first_due_time IS NOT NULL THEN enqueue_sequence END
        FROM jobs
        UNION ALL
        SELECT job_id, 1, first_leased_at, 'leased', 'Leased', 1, first_worker_id, NULL, NULL, first_lease_expiry, NULL,
            NULL, NULL, partition, first_lease_sequence
        FROM jobs
        UNION ALL
        SELECT job_id, 2, terminal_at, 'succeeded', 'Succeeded', 1, first_worker_id, NULL, NULL, NULL, NULL,
            NULL, NULL, partition, first_success_sequence
        FROM jobs
    ) AS steps WHERE sequence IS NOT NULL;

    -- All projectors delete the oldest steps of a job through the view. Those of 0.2.0 also insert through it.
    CREATE FUNCTION write_transition() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        IF TG_OP = 'INSERT' THEN
            INSERT INTO stored_transitions VALUES (NEW.*) ON CONFLICT DO NOTHING;
            RETURN NEW;
        END IF;
        DELETE FROM stored_transitions WHERE job_id = OLD.job_id AND ordinal = OLD.ordinal;
        IF NOT FOUND THEN
            UPDATE jobs SET
                first_due_time = CASE WHEN OLD.ordinal <> 0 THEN first_due_time END,
                first_lease_sequence = CASE WHEN OLD.ordinal <> 1 THEN first_lease_sequence END,
                first_success_sequence = CASE WHEN OLD.ordinal <> 2 THEN first_success_sequence END
            WHERE job_id = OLD.job_id;
        END IF;
        RETURN OLD;
    END
    $$;
    CREATE TRIGGER write_transition INSTEAD OF INSERT OR DELETE ON job_transitions
    FOR EACH ROW EXECUTE FUNCTION write_transition();

    -- The view gets the owner and the grants of the table.
    FOR statement IN
        SELECT format('ALTER %s OWNER TO %s', object, relowner::regrole)
        FROM pg_class, unnest('{VIEW job_transitions, FUNCTION write_transition}'::text[]) AS object
        WHERE oid = original
        UNION ALL
        SELECT format(
            'GRANT %s ON job_transitions TO %s%s',
            a.privilege_type,
            CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END,
            CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' END
        )
        FROM pg_class c, aclexplode(c.relacl) a WHERE c.oid = original
    LOOP
        EXECUTE statement;
    END LOOP;
END
$migration$;
