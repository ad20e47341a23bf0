-- A job with the default retry policy takes that of its handler, unless its command has named the default.
ALTER TABLE jobs ADD COLUMN pinned_retry boolean NOT NULL DEFAULT false; -- its command has named the default `retry`, so that of the handler does not replace it
ALTER TABLE jobs_archive ADD COLUMN pinned_retry boolean NOT NULL DEFAULT false;
