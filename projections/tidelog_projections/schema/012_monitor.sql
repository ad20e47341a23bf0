-- What lists and the dashboard need, so that none of their queries scans `jobs`.

-- The time by which lists sort jobs: when the job is due (Scheduled, AwaitingParent), was started (Leased) or ended.
ALTER TABLE jobs ADD COLUMN at timestamptz GENERATED ALWAYS AS (
    coalesce(terminal_at, CASE WHEN state_ordinal = 2 THEN leased_at END, due_time)
) STORED;
ALTER TABLE jobs_archive ADD COLUMN at timestamptz;
-- Why the last attempt failed: the first line, at most 200 characters. Null after a success, cancel or requeue.
ALTER TABLE jobs ADD COLUMN last_error text;
ALTER TABLE jobs_archive ADD COLUMN last_error text;
ALTER TABLE jobs ADD COLUMN failure_group text COLLATE "C"; -- null if `last_error` is
ALTER TABLE jobs_archive ADD COLUMN failure_group text COLLATE "C";

-- Each index ends with the order of the lists. So a page costs the same, however many jobs there are.
DROP INDEX jobs_by_due, jobs_by_state, jobs_by_queue, jobs_by_wire_name;
CREATE INDEX jobs_by_state ON jobs (state_ordinal, at, job_id);
CREATE INDEX jobs_by_queue ON jobs (queue, state_ordinal, at, job_id);
CREATE INDEX jobs_by_wire_name ON jobs (wire_name, state_ordinal, at, job_id);
CREATE INDEX jobs_by_failure ON jobs (failure_group, state_ordinal, at, job_id) WHERE failure_group IS NOT NULL;
CREATE INDEX jobs_by_schedule ON jobs (schedule_id, at, job_id) WHERE schedule_id IS NOT NULL;
CREATE INDEX jobs_by_workflow ON jobs (workflow_id, at, job_id) WHERE workflow_id IS NOT NULL;
CREATE INDEX jobs_retrying ON jobs (at, job_id) WHERE failure_group IS NOT NULL AND state_ordinal < 3;
-- The claim order of each priority.
CREATE INDEX jobs_by_claim ON jobs (queue, priority, due_time, enqueue_sequence) WHERE state_ordinal = 0;

-- How many jobs of a type are in a state. No row if there are none. `queue_depths` has the sums of each queue.
CREATE TABLE job_counts (
    wire_name text NOT NULL,
    queue     text COLLATE "C" NOT NULL,
    state     text NOT NULL,
    count     bigint NOT NULL,
    PRIMARY KEY (wire_name, queue, state)
) WITH (fillfactor = 50);
INSERT INTO job_counts (wire_name, queue, state, count)
SELECT wire_name, queue, state, count(*) FROM jobs GROUP BY wire_name, queue, state;

-- Jobs of one type that failed for the same reason. The counts are those of `jobs.failure_group`. A group without
-- jobs is deleted after 14 days.
CREATE TABLE failure_groups (
    failure_group text COLLATE "C" NOT NULL, -- a hash of `wire_name` and `error`
    queue         text COLLATE "C" NOT NULL,
    wire_name     text NOT NULL,
    error         text NOT NULL,        -- exception and message, without numbers, ids and quoted parts
    first_at      timestamptz NOT NULL, -- of the first failed attempt
    last_at       timestamptz NOT NULL, -- of the last one
    retrying      bigint NOT NULL,      -- jobs that wait for another attempt or run it
    dead_lettered bigint NOT NULL,
    quarantined   bigint NOT NULL,
    PRIMARY KEY (failure_group, queue)
) WITH (fillfactor = 50);

-- The time of the newest event that was written. Null if it was before this column.
ALTER TABLE projection_position ADD COLUMN last_event_at timestamptz;

ALTER TABLE schedules ADD COLUMN last_job_state text; -- of `last_job_id`; null if that job does not exist
UPDATE schedules s SET last_job_state = (SELECT j.state FROM jobs j WHERE j.job_id = s.last_job_id);

ALTER TABLE worker_shares ADD COLUMN lease_expiry timestamptz; -- when its last lease expires, unless it is renewed

ALTER TABLE audit ADD COLUMN result text;                  -- what the command returned
ALTER TABLE audit ADD COLUMN command_id text COLLATE "C";  -- those of a bulk action begin with the same id
DROP INDEX audit_by_time, audit_by_target;
CREATE INDEX audit_by_time ON audit (at, partition, sequence);
CREATE INDEX audit_by_target ON audit (target, at, partition, sequence);
CREATE INDEX audit_by_actor ON audit (actor, at, partition, sequence);
CREATE INDEX audit_by_command ON audit (command_id, partition, sequence) WHERE command_id IS NOT NULL;
