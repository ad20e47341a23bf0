-- Compatible with version 44.
-- A debounce has a longest wait, an order key may outlast a failure, and a schedule passes on the keys of its job type.
ALTER TABLE jobs ADD COLUMN IF NOT EXISTS continue_on_failure boolean NOT NULL DEFAULT false; -- the next job with its `order_key` runs even if this one fails
ALTER TABLE jobs ADD COLUMN IF NOT EXISTS debounce_until timestamptz; -- for a debounced job, the end of the longest wait
ALTER TABLE jobs_archive ADD COLUMN IF NOT EXISTS continue_on_failure boolean NOT NULL DEFAULT false;
ALTER TABLE jobs_archive ADD COLUMN IF NOT EXISTS debounce_until timestamptz;
ALTER TABLE schedules ADD COLUMN IF NOT EXISTS concurrency_key text; -- as in `jobs`, for the jobs that it creates
ALTER TABLE schedules ADD COLUMN IF NOT EXISTS order_key text; -- as in `jobs`, for the jobs that it creates
ALTER TABLE schedules ADD COLUMN IF NOT EXISTS continue_on_failure boolean NOT NULL DEFAULT false; -- as in `jobs`, for the jobs that it creates

-- Roles with grants on single columns get the same for each new column as for a similar one.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format('GRANT %s (%s) ON %s TO %s', privilege_type, added, attrelid::regclass, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
        FROM (VALUES
            ('jobs', 'cancel_at_deadline', 'continue_on_failure, debounce_until'),
            ('jobs_archive', 'cancel_at_deadline', 'continue_on_failure, debounce_until'),
            ('schedules', 'cancel_at_deadline', 'continue_on_failure'),
            ('schedules', 'tags', 'concurrency_key, order_key')
        ) AS new (relation, model, added), pg_attribute, aclexplode(attacl)
        WHERE attrelid = to_regclass(relation) AND attname = model
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;
