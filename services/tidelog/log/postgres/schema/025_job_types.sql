-- Compatible with version 24.
-- `tidelog.enqueue` heeds the declaration of the job type, and takes `without`.
-- `publish_and_fetch` and `fetch_newest` return the times of the records.

-- Projectors copy the table `job_types` here, for a database that lacks it or is shared by several installations.
CREATE TABLE IF NOT EXISTS copied_job_types (
    topic       text NOT NULL,  -- `<prefix>.commands`
    wire_name   text COLLATE "C" NOT NULL,
    application text COLLATE "C" NOT NULL,
    declaration json NOT NULL,
    PRIMARY KEY (topic, wire_name, application)
);
