-- Blocks: records of one partition in one compressed row. `blocks.py` has their format.
--
-- A block takes one id for each record, so spans give offsets to blocks as they do to rows of `records`, and no
-- offset changes when the cleaner replaces rows with a block. All ids of a block are in one span. A record is in
-- exactly one of the two tables, and the view `stored` has both.

CREATE TABLE IF NOT EXISTS blocks (
    partition_id integer NOT NULL,
    length       integer NOT NULL,             -- the number of records. Compaction leaves ids without one
    first_id     bigint NOT NULL,
    id           bigint NOT NULL,              -- of the last record, so `id >= x` finds the block that has x
    appended_at  bigint NOT NULL,              -- of the newest record
    size         integer NOT NULL,             -- in bytes, before compression
    block        bytea NOT NULL,
    outline      bytea,                        -- in compacted topics: the same block with empty values
    PRIMARY KEY (partition_id, id)
) PARTITION BY RANGE (partition_id);
ALTER TABLE blocks ALTER block SET STORAGE EXTERNAL, ALTER outline SET STORAGE EXTERNAL;  -- not compressed again
CREATE TABLE IF NOT EXISTS blocks_kept PARTITION OF blocks FOR VALUES FROM (MINVALUE) TO (1000000);
CREATE TABLE IF NOT EXISTS blocks_temporary PARTITION OF blocks FOR VALUES FROM (1000000) TO (MAXVALUE);
-- Its rows are now deleted, too: see 009_autovacuum.sql.
ALTER TABLE records_kept SET (autovacuum_vacuum_threshold = 5000, autovacuum_analyze_threshold = 5000);

-- How far the cleaner has repacked and compacted a partition. `cleaner.py` explains the columns.
CREATE TABLE IF NOT EXISTS packing (
    partition_id integer PRIMARY KEY,
    cleaned_to   bigint NOT NULL,
    cleaned_at   bigint NOT NULL,
    resume_at    bigint NOT NULL,
    live_records bigint NOT NULL,
    horizon      bigint NOT NULL,
    horizon_at   bigint NOT NULL
);

-- A new log is finalized at once, as by the function `finalize`: it may have blocks, and refuses release 0.2.0.
DO $$
DECLARE
    usual CONSTANT text := current_setting('lock_timeout');
BEGIN
    IF NOT EXISTS (SELECT FROM topics) THEN
        SET LOCAL lock_timeout = '3s';
        DROP INDEX IF EXISTS records_key, records_tombstones;
        INSERT INTO schema_version (version) VALUES (12) ON CONFLICT DO NOTHING;
        PERFORM set_config('lock_timeout', usual, true);
    END IF;
EXCEPTION WHEN lock_not_available THEN
    NULL;
END $$;

-- When a process of 0.2.0 was last seen, in milliseconds since 1970. A sequence is set without locks or dead rows.
-- Such processes may be running now.
CREATE SEQUENCE IF NOT EXISTS old_release_seen_at;
SELECT setval('old_release_seen_at', (extract(epoch FROM clock_timestamp()) * 1000.0)::bigint);
