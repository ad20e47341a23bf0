-- Fair turns, a rate for each key, timed pauses, and jobs that missed their deadline (docs/contract.md, section 3).
ALTER TABLE queues ADD COLUMN paused_until timestamptz; -- when the pause ends by itself
ALTER TABLE queues ADD COLUMN fair boolean NOT NULL DEFAULT false; -- whether concurrency keys take turns
ALTER TABLE queues ADD COLUMN key_rate_limit integer; -- jobs with the same `concurrency_key` that start in each window of time
ALTER TABLE queues ADD COLUMN key_rate_window double precision; -- seconds
ALTER TABLE queues ADD COLUMN key_rate_burst integer; -- those that may start at once

ALTER TABLE queue_activity ADD COLUMN dropped bigint NOT NULL DEFAULT 0; -- of `cancelled`: those whose deadline passed
