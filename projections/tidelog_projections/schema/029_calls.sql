-- A job may call another one, and wait for its output.
ALTER TABLE jobs ADD COLUMN caller json; -- the job that has called it: job_id, sequence, name, began, depth, order_keys
ALTER TABLE jobs_archive ADD COLUMN caller json;
ALTER TABLE job_steps ADD COLUMN child json; -- for the kinds Call, Output and CallFailed: job_id, wire_name, began
