-- Compatible with version 48.
-- Lists of the jobs of one concurrency key. A job without a key has no entry in these indexes.
CREATE INDEX CONCURRENTLY jobs_by_concurrency_key ON jobs (concurrency_key, state_ordinal, at, job_id) WHERE concurrency_key IS NOT NULL;
CREATE INDEX CONCURRENTLY jobs_archive_by_concurrency_key ON jobs_archive (concurrency_key, purged_at, job_id, enqueue_sequence) WHERE concurrency_key IS NOT NULL;
