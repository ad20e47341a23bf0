-- A row for each worker and partition, so that the projectors of two partitions never write the same one. After a
-- rebuild, all counts except `leases` include only events that the log still has.
CREATE TABLE worker_shares (
    worker_id  text COLLATE "C" NOT NULL,
    partition  integer NOT NULL,
    first_seen timestamptz NOT NULL,
    last_seen  timestamptz NOT NULL,
    leases     integer NOT NULL,
    succeeded  bigint NOT NULL,
    failed     bigint NOT NULL,  -- attempts that it reported as failed or unroutable
    expired    bigint NOT NULL,  -- attempts whose lease expired
    PRIMARY KEY (worker_id, partition)
) WITH (fillfactor = 50);
