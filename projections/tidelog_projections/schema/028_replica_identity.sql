-- A publication of all tables makes Postgres refuse DELETE on a table without a replica identity. If this table is
-- the one of 0.1.0, it already has all of this, under these names.
DO $$
DECLARE
    earlier CONSTANT regclass := to_regclass('earlier_queue_stats');  -- null if a user has dropped it
BEGIN
    IF earlier IS NOT NULL AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = earlier AND indisprimary) THEN
        ALTER TABLE earlier_queue_stats
            ADD CONSTRAINT queue_stats_pkey PRIMARY KEY (queue, wire_name, window_start),
            ALTER updated_at SET DEFAULT now();
        CREATE INDEX IF NOT EXISTS queue_stats_by_time ON earlier_queue_stats (window_start);
    END IF;
END $$;
