-- Compatible with version 21.
-- Lets a log that release 0.2.0 has created have blocks, as `012_blocks.sql` does for a new one. Only that release's
-- compaction has used the indexes. The row tells 0.11.0 that the log is finalized.
DROP INDEX IF EXISTS records_key, records_tombstones;
INSERT INTO schema_version (version) VALUES (12) ON CONFLICT DO NOTHING;

-- These served the processes of 0.2.0, and `settled_end` the engines of 0.9.0.
DROP FUNCTION IF EXISTS finalize(), admit_old_release(), publish(integer[]), heartbeat(integer, text, double precision),
    publish_and_read(integer[], bigint[], integer, bigint), settled_end(integer);
DROP SEQUENCE IF EXISTS old_release_seen_at;
