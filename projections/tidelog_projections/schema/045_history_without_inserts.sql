-- Compatible with version 44.
-- Only projectors of 0.2.0 inserted through this view. `functions.sql` creates the trigger again, for deletes alone.
DROP TRIGGER IF EXISTS write_transition ON job_transitions;
