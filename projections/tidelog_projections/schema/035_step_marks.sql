-- Strict handlers note with a step what their later versions must know of it.

ALTER TABLE job_steps ADD COLUMN marks json; -- null, or a list of the `marks` of `record_step`
