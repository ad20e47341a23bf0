-- Most jobs are enqueued, leased once, and succeed. The job's row now has these three transitions, and the table
-- `stored_transitions` has all others. No row is rewritten. `functions.sql` creates the view `job_transitions` of both,
-- and `attachments.py` gives it the owner and the grants of the table.

-- Internal. Each is null unless the row has that transition, and does not change once it is set. So the history stays
-- true, whatever a projector of 0.2.0 does with the job later.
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
BEGIN
    -- Views, indexes, triggers, policies, publications and grants of single columns follow a renamed table, and
    -- would miss rows. If a user has any, the table stays, and projectors write all transitions to it until a rebuild.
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
END
$migration$;
