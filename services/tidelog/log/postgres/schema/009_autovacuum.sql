-- Heartbeats and claims change these tables even while no jobs run. By default, autovacuum would process them every
-- few minutes, after 50 changed rows, and write more than the heartbeats themselves.
DO $$
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY '{heartbeats, progress, spans, records_compacted, records_of_days, records_of_hours}'::text[] LOOP
        EXECUTE format(
            'ALTER TABLE IF EXISTS %I SET (autovacuum_vacuum_threshold = 5000, autovacuum_analyze_threshold = 5000,'
            ' autovacuum_vacuum_insert_threshold = 5000)', name
        );
    END LOOP;
END $$;
