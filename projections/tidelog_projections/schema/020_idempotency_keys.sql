-- The Idempotency-Keys of the HTTP API, for a day. An engine knows only the jobs of its own queues, so it cannot tell
-- that a key was used for another one.
CREATE TABLE idempotency_keys (
    key_digest  text COLLATE "C" PRIMARY KEY, -- of the user and the key
    jobs_digest text NOT NULL,                -- of the ids of the request's jobs
    used_at     timestamptz NOT NULL DEFAULT now()
);
CREATE INDEX idempotency_keys_by_time ON idempotency_keys (used_at);
