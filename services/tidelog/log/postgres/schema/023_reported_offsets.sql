-- Compatible with version 21.
-- The first offset that engines and projectors still need. They keep their real positions elsewhere, and copy them
-- here every few seconds, so that retention does not pass them.
CREATE TABLE IF NOT EXISTS reported_offsets (
    partition_id integer NOT NULL,
    group_name   text NOT NULL,
    next_offset  bigint NOT NULL,
    PRIMARY KEY (partition_id, group_name)
) WITH (fillfactor = 20);
