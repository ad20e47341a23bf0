-- Order keys, deadlines and paused schedules (docs/contract.md, section 3).
ALTER TABLE jobs ADD COLUMN order_key text;
ALTER TABLE jobs_archive ADD COLUMN order_key text;
ALTER TABLE jobs ADD COLUMN order_position bigint; -- the lowest one of an `order_key` runs first; null once the job is resolved
ALTER TABLE jobs_archive ADD COLUMN order_position bigint;
CREATE INDEX jobs_in_order ON jobs (queue, order_key, order_position) WHERE order_position IS NOT NULL;
CREATE INDEX jobs_stopping ON jobs (terminal_at) WHERE order_position IS NOT NULL AND state_ordinal > 2;

ALTER TABLE jobs ADD COLUMN deadline timestamptz; -- no attempt starts at or after it
ALTER TABLE jobs_archive ADD COLUMN deadline timestamptz;

ALTER TABLE schedules ADD COLUMN expires_in double precision; -- seconds from a tick to the deadline of its job
ALTER TABLE schedules ADD COLUMN paused boolean NOT NULL DEFAULT false;
ALTER TABLE schedules ADD COLUMN resumed_at timestamptz; -- when its last pause ended
