-- What the handlers of jobs have recorded, and what they wait for.
ALTER TABLE jobs ADD COLUMN wait json; -- the snooze, sleep or signal that ended the last attempt: kind, name, until
ALTER TABLE jobs_archive ADD COLUMN wait json;

-- The recorded steps of jobs that are not purged.
CREATE TABLE job_steps (
    job_id   text COLLATE "C" NOT NULL,
    position integer NOT NULL,     -- from 0, in the order of recording
    name     text NOT NULL,
    kind     text NOT NULL,        -- Step, Sleep, Signal or Timeout
    value    json NOT NULL,
    attempt  integer NOT NULL,
    at       timestamptz NOT NULL,
    PRIMARY KEY (job_id, position)
);
