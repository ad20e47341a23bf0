-- Blocks: records of one partition in one compressed row. `blocks.py` has their format.
--
-- A block takes one id for each record, so spans give offsets to blocks as they do to rows of `records`, and no
-- offset changes when the cleaner replaces rows with a block. All ids of a block are in one span. A record is in
-- exactly one of the two tables, and the view `stored` has both.
--
-- Release 0.2.0 cannot read blocks. So none is written before the log is finalized, and from then on the functions
-- with which that release reads or joins a group refuse it. They are at the end of this file.

CREATE TABLE IF NOT EXISTS blocks (
    partition_id integer NOT NULL,
    length       integer NOT NULL,             -- the number of records. Compaction leaves ids without one
    first_id     bigint NOT NULL,
    id           bigint NOT NULL,              -- of the last record, so `id >= x` finds the block that has x
    appended_at  bigint NOT NULL,              -- of the newest record
    size         integer NOT NULL,             -- in bytes, before compression
    block        bytea NOT NULL,
    outline      bytea,                        -- in compacted topics: the same block with empty values
    PRIMARY KEY (partition_id, id)
) PARTITION BY RANGE (partition_id);
ALTER TABLE blocks ALTER block SET STORAGE EXTERNAL, ALTER outline SET STORAGE EXTERNAL;  -- not compressed again
CREATE TABLE IF NOT EXISTS blocks_kept PARTITION OF blocks FOR VALUES FROM (MINVALUE) TO (1000000);
CREATE TABLE IF NOT EXISTS blocks_temporary PARTITION OF blocks FOR VALUES FROM (1000000) TO (MAXVALUE);
-- Its rows are now deleted, too: see 009_autovacuum.sql.
ALTER TABLE records_kept SET (autovacuum_vacuum_threshold = 5000, autovacuum_analyze_threshold = 5000);

CREATE OR REPLACE VIEW stored AS
SELECT partition_id, id AS first_id, id, appended_at, 1 AS length,
       coalesce(length(key), 0) + coalesce(length(value), 0) + coalesce(length(headers), 0) AS size,
       key, value, headers, NULL::bytea AS block, NULL::bytea AS outline
FROM records
UNION ALL
SELECT partition_id, first_id, id, appended_at, length, size, NULL::bytea, NULL::bytea, NULL::bytea, block, outline
FROM blocks;

-- How far the cleaner has repacked and compacted a partition. `cleaner.py` explains the columns.
CREATE TABLE IF NOT EXISTS packing (
    partition_id integer PRIMARY KEY,
    cleaned_to   bigint NOT NULL,
    cleaned_at   bigint NOT NULL,
    resume_at    bigint NOT NULL,
    live_records bigint NOT NULL,
    horizon      bigint NOT NULL,
    horizon_at   bigint NOT NULL
);

-- Let the log have blocks. Workers of 0.2.0 refuse to start at this version. Only compaction in SQL has used the
-- indexes. Appends wait behind the lock for dropping them, so this gives up if a long transaction is in the way.
CREATE OR REPLACE FUNCTION finalize() RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '3s' AS $$
BEGIN
    DROP INDEX IF EXISTS records_key, records_tombstones;
    INSERT INTO schema_version (version) VALUES (12) ON CONFLICT DO NOTHING;
    RETURN true;
EXCEPTION WHEN lock_not_available THEN
    RETURN false;
END $$;
SELECT finalize() WHERE NOT EXISTS (SELECT FROM topics);  -- a new log

CREATE OR REPLACE FUNCTION is_finalized() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN EXISTS (SELECT FROM tidelog_log.schema_version WHERE version >= 12);
END $$;

-- Appending

-- Take consecutive ids, and return the last. Appends take no common lock, so another one may get an id in between.
-- Then these stay unused, as after a rollback. That is rare: such blocks go to partitions with one writer.
CREATE OR REPLACE FUNCTION take_ids(partition_id integer, length integer) RETURNS bigint
LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
DECLARE
    ids CONSTANT regclass := 'record_ids_' || partition_id;
    first_id bigint;
    last_id bigint;
BEGIN
    FOR attempt IN 1 .. 100 LOOP
        SELECT min(t.id), max(t.id) INTO first_id, last_id
        FROM (SELECT nextval(ids) AS id FROM generate_series(1, length)) t;
        IF last_id - first_id + 1 = length THEN
            RETURN last_id;
        END IF;
        PERFORM pg_sleep(random() * attempt / 1000);
    END LOOP;
    RAISE 'other appends kept taking ids of the partition' USING ERRCODE = 'serialization_failure';
END $$;

-- As `append`. An element with a length is a block: its key is the outline, and its value the block.
CREATE OR REPLACE FUNCTION append_blocks(
    writer text, epoch bigint, partition_ids integer[], are_compacted boolean[],
    keys bytea[], "values" bytea[], headers bytea[], lengths integer[], sizes integer[]
) RETURNS boolean LANGUAGE plpgsql SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    ignored text;
BEGIN
    IF NOT append(writer, epoch, '{}', '{}', '{}', '{}', '{}') THEN  -- checks the fence
        RETURN false;
    ELSIF NOT is_finalized() THEN
        RAISE 'a failover has lost the finalization of the upgrade' USING ERRCODE = 'serialization_failure';
    END IF;
    ignored := check_ids(partition_ids);
    PERFORM pg_advisory_xact_lock(1910374403, c.partition_id) FROM (
        SELECT DISTINCT r.partition_id FROM unnest(partition_ids, are_compacted) AS r (partition_id, is_compacted)
        WHERE r.is_compacted ORDER BY r.partition_id
    ) c;
    WITH numbered AS MATERIALIZED (
        SELECT r.*, now_ms() AS appended_at, CASE
            WHEN r.length > 1 THEN take_ids(r.partition_id, r.length) ELSE nextval('record_ids_' || r.partition_id)
        END AS id
        FROM unnest(partition_ids, are_compacted, keys, "values", append_blocks.headers, lengths, sizes)
            AS r (partition_id, is_compacted, key, value, headers, length, size)
    ), single AS (
        INSERT INTO records
        SELECT n.partition_id, n.id, n.appended_at, n.is_compacted, n.key, n.value, n.headers
        FROM numbered n WHERE n.length IS NULL
    )
    INSERT INTO blocks
    SELECT n.partition_id, n.length, n.id - n.length + 1, n.id, n.appended_at, n.size, n.value, n.key
    FROM numbered n WHERE n.length IS NOT NULL;
    RETURN true;
END $$;

-- As `append_and_notify`. `notified_lengths` has the number of records for each notified partition.
CREATE OR REPLACE PROCEDURE append_blocks_and_notify(
    writer text, epoch bigint, partition_ids integer[], are_compacted boolean[],
    keys bytea[], "values" bytea[], headers bytea[], notified_ids integer[], is_durable boolean,
    notified_lengths integer[], lengths integer[], sizes integer[], INOUT is_appended boolean
) LANGUAGE plpgsql AS $$
DECLARE
    first_ids bigint[];
    p integer;
    news text;
    ignored text;
BEGIN
    FOR i IN 1 .. pg_catalog.cardinality(notified_ids) LOOP
        first_ids[i] := pg_catalog.pg_sequence_last_value('tidelog_log.record_ids_' || notified_ids[i]::text) + 1;
    END LOOP;
    is_appended := tidelog_log.append_blocks(
        writer, epoch, partition_ids, are_compacted, keys, "values", headers, lengths, sizes
    );
    IF NOT is_appended THEN
        RETURN;
    ELSIF NOT is_durable THEN
        ignored := set_config('synchronous_commit', 'off', true);
    END IF;
    COMMIT;
    ignored := set_config('synchronous_commit', 'off', true);
    FOR i IN 1 .. pg_catalog.cardinality(notified_ids) LOOP
        p := notified_ids[i];
        CONTINUE WHEN NOT pg_try_advisory_xact_lock_shared(1910374404, p);
        news := CASE pg_catalog.currval('tidelog_log.record_ids_' || p::text)
            WHEN first_ids[i] + notified_lengths[i] - 1
            THEN tidelog_log.publish_newest(p, first_ids[i], notified_lengths[i]) ELSE ''
        END;
        -- `read_newest` finds no blocks. Its caller would notice that, and search.
        ignored := pg_notify('tidelog_log_' || p::text, CASE
            WHEN lengths[pg_catalog.array_position(partition_ids, p)] IS NULL THEN news ELSE ''
        END);
    END LOOP;
END $$;

-- `repair_sequences` and `is_behind` replace those of 010_sequences.sql, which explains them.
CREATE OR REPLACE FUNCTION repair_sequences() RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    item record;
BEGIN
    PERFORM pg_advisory_xact_lock(1910374411, 0);
    FOR item IN
        SELECT ('record_ids_' || p.id)::regclass AS ids, greatest(
            (SELECT s.next_id - 1 FROM spans s WHERE s.partition_id = p.id ORDER BY s.start_offset DESC LIMIT 1),
            (SELECT r.id FROM records r WHERE r.partition_id = p.id ORDER BY r.id DESC LIMIT 1),
            (SELECT b.id FROM blocks b WHERE b.partition_id = p.id ORDER BY b.id DESC LIMIT 1)
        ) AS used FROM partitions p
        UNION ALL SELECT 'topics_id_seq', max(id) FROM topics
        UNION ALL SELECT 'partitions_id_seq', max(id % 1000000) FROM partitions
        UNION ALL SELECT 'groups_id_seq', max(id) FROM groups
        UNION ALL SELECT 'progress_version_seq', max(version) FROM progress
        UNION ALL SELECT 'group_offsets_version_seq', max(version) FROM group_offsets
    LOOP
        IF item.used > coalesce(pg_sequence_last_value(item.ids), 0) THEN
            PERFORM setval(item.ids, item.used);
            RAISE LOG 'Tidelog moved the sequence % to %, because it was behind its rows', item.ids, item.used;
        END IF;
    END LOOP;
    RAISE SQLSTATE 'TL010';
EXCEPTION WHEN SQLSTATE 'TL010' THEN
    RETURN;
END $$;

CREATE OR REPLACE FUNCTION is_behind(partition_id integer) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    ids CONSTANT regclass := 'record_ids_' || partition_id;
    used bigint;
BEGIN
    SELECT s.next_id - 1 INTO used FROM spans s WHERE s.partition_id = $1 ORDER BY s.start_offset DESC LIMIT 1;
    IF current_setting('transaction_isolation') <> 'serializable' OR pg_sequence_last_value(ids) IS NULL THEN
        used := coalesce((
            SELECT r.id FROM stored r
            WHERE r.partition_id = $1 AND r.id > coalesce(used, 0) ORDER BY r.id DESC LIMIT 1
        ), used);
    END IF;
    RETURN coalesce(used, 0) > coalesce(pg_sequence_last_value(ids), 0);
END $$;

-- Reading

-- Give offsets to the committed records that have none, to at most `max_rows` rows and blocks in each partition, and
-- return the bounds of the partitions.
CREATE OR REPLACE FUNCTION publish(partition_ids integer[], max_rows integer)
RETURNS TABLE (partition_id integer, start_offset bigint, end_offset bigint)
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
DECLARE
    p integer;
    tail spans;
    snapshot pg_snapshot;
    is_locked boolean;
    are_old_settled boolean;
    found_ranges int8multirange;
    found_length bigint;
    new_tails spans[] := '{}';
    new_ranges int8multirange[] := '{}';
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE 'the server is a standby, which may be behind' USING ERRCODE = 'read_only_sql_transaction';
    END IF;
    FOREACH p IN ARRAY partition_ids LOOP
        is_locked := false;
        LOOP
            SELECT * INTO tail FROM spans s WHERE s.partition_id = p ORDER BY s.start_offset DESC LIMIT 1;
            IF tail.partition_id IS NULL THEN
                tail := (p, 0, 0, 1, 1, '{}', '{}', '0');
            END IF;
            -- Taken before the search, so that the search finds the records of all transactions that had ended by
            -- then. An `old_until` in the future comes from another server: the database was restored from there.
            snapshot := pg_current_snapshot();
            are_old_settled := pg_snapshot_xmin(snapshot) > tail.old_until
                OR pg_snapshot_xmax(snapshot) <= tail.old_until;
            SELECT range_agg(int8range(r.first_id, r.id + 1)), coalesce(sum(r.length), 0)
            INTO found_ranges, found_length FROM (
                SELECT r.* FROM unnest(tail.gaps + tail.old_gaps) gap CROSS JOIN LATERAL (
                    SELECT r.first_id, r.id, r.length FROM stored r
                    WHERE r.partition_id = p AND r.id >= lower(gap) AND r.id < upper(gap)
                    OFFSET 0  -- keeps the planner from reading the whole partition instead
                ) r
                UNION ALL (
                    SELECT r.first_id, r.id, r.length FROM stored r
                    WHERE r.partition_id = p AND r.id >= tail.next_id ORDER BY r.id LIMIT max_rows
                )
            ) r;
            EXIT WHEN is_locked OR found_length = 0;
            -- There are new records: lock the partition and search again. This is no row lock, because that would
            -- give this transaction its id too early (see below).
            PERFORM pg_advisory_xact_lock(1910374402, p);
            is_locked := true;
        END LOOP;
        IF found_length > 0 THEN
            tail.gaps := tail.gaps - found_ranges
                + int8multirange(int8range(tail.next_id, greatest(tail.next_id, upper(found_ranges))))
                - found_ranges;
            tail.old_gaps := tail.old_gaps - found_ranges;
            tail.next_id := greatest(tail.next_id, upper(found_ranges));
            -- The new `old_until` is the id of this transaction. It must be higher than those of all transactions
            -- that have ids in `gaps`, so this transaction must get it after the search.
            IF are_old_settled AND pg_current_xact_id_if_assigned() IS NULL THEN
                -- All transactions with ids in `old_gaps` have ended: what is still missing was rolled back.
                tail.old_gaps := tail.gaps;
                tail.gaps := '{}';
                tail.old_until := NULL;
            END IF;
            new_tails := array_append(new_tails, tail);
            new_ranges := array_append(new_ranges, found_ranges);
        END IF;
        partition_id := p;
        end_offset := tail.end_offset + found_length;
        SELECT b.start_offset INTO start_offset FROM progress b
        WHERE b.partition_id = p ORDER BY b.version DESC LIMIT 1;
        RETURN NEXT;
    END LOOP;
    IF cardinality(new_tails) > 0 THEN
        -- If a crash loses these spans, the same records get the same offsets again. Only a record that fills a gap
        -- before them would change that. So if there are gaps, wait for the disk.
        IF NOT EXISTS (SELECT FROM unnest(new_tails) t WHERE t.gaps + t.old_gaps <> '{}') THEN
            PERFORM set_config('synchronous_commit', 'off', true);
        ELSIF current_setting('synchronous_commit') = 'off' THEN
            PERFORM set_config('synchronous_commit', 'on', true);
        END IF;
        INSERT INTO spans
        SELECT t.partition_id, t.end_offset + r.ends - r.length, t.end_offset + r.ends, r.first_id,
               t.next_id, t.gaps, t.old_gaps, coalesce(t.old_until, pg_current_xact_id())
        FROM unnest(new_tails, new_ranges) AS t (
            partition_id, start_offset, end_offset, first_id, next_id, gaps, old_gaps, old_until, found
        ) CROSS JOIN LATERAL (
            SELECT lower(r) AS first_id, upper(r) - lower(r) AS length,
                   sum(upper(r) - lower(r)) OVER (ORDER BY lower(r)) AS ends
            FROM unnest(t.found) r
        ) r;
    END IF;
END $$;

-- The next rows and blocks of several partitions: of the first one as many as there are, then of the next. `offset`
-- is that of the last record, and a block may begin before the wanted one. `is_limit` marks the row that reaches a limit.
CREATE OR REPLACE FUNCTION read_stored(partition_ids integer[], offsets bigint[], max_records integer, max_bytes bigint)
RETURNS TABLE (
    partition_id integer, "offset" bigint, first_id bigint, id bigint, appended_at bigint, length integer, size integer,
    key bytea, value bytea, headers bytea, block bytea, outline bytea, is_limit boolean
) LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    wanted bigint;
BEGIN
    FOR i IN 1 .. cardinality(partition_ids) LOOP
        partition_id := partition_ids[i];
        wanted := offsets[i];
        FOR "offset", first_id, id, appended_at, length, size, key, value, headers, block, outline IN
            SELECT s.start_offset + r.id - s.first_id, r.first_id, r.id, r.appended_at, r.length, r.size,
                   r.key, r.value, r.headers, r.block, r.outline
            FROM (
                SELECT * FROM spans s
                WHERE s.partition_id = read_stored.partition_id AND s.start_offset >= (
                    SELECT b.start_offset FROM spans b
                    WHERE b.partition_id = read_stored.partition_id AND b.start_offset <= wanted
                    ORDER BY b.start_offset DESC LIMIT 1
                )
                ORDER BY s.start_offset
            ) s
            CROSS JOIN LATERAL (
                SELECT * FROM stored r
                WHERE r.partition_id = read_stored.partition_id
                    AND r.id >= s.first_id + greatest(0, wanted - s.start_offset)
                    AND r.id < s.first_id + s.end_offset - s.start_offset
                ORDER BY r.id
            ) r
        LOOP
            max_records := max_records - least(length, "offset" - wanted + 1);
            max_bytes := max_bytes - size;
            is_limit := max_records <= 0 OR max_bytes <= 0;
            RETURN NEXT;
            IF is_limit THEN
                RETURN;
            END IF;
        END LOOP;
    END LOOP;
END $$;

-- Both in one round trip: first a row with the bounds of each partition, then the rows and blocks.
CREATE OR REPLACE FUNCTION publish_and_read(
    partition_ids integer[], offsets bigint[], max_rows integer, max_records integer, max_bytes bigint
) RETURNS TABLE (
    partition_id integer, "offset" bigint, end_offset bigint, key bytea, value bytea, headers bytea, block bytea,
    is_limit boolean
) LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
#variable_conflict use_column
DECLARE
    is_behind boolean := false;
BEGIN
    -- Sorted, because `publish` locks them.
    FOR partition_id, "offset", end_offset IN
        SELECT * FROM publish(ARRAY(SELECT id FROM unnest(partition_ids) id ORDER BY id), max_rows)
    LOOP
        is_behind := is_behind OR offsets[array_position(partition_ids, partition_id)] < end_offset;
        RETURN NEXT;
    END LOOP;
    IF is_behind THEN
        RETURN QUERY SELECT r.partition_id, r."offset", NULL::bigint, r.key, r.value, r.headers, r.block, r.is_limit
        FROM read_stored(partition_ids, offsets, max_records, max_bytes) r;
    END IF;
END $$;

-- The offset after the last row or block that was appended before `at` (milliseconds since 1970).
-- Bisects, because times grow with the offsets, except where a clock was set back.
CREATE OR REPLACE FUNCTION offset_at(partition_id integer, low bigint, high bigint, at bigint) RETURNS bigint
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT AS $$
DECLARE
    middle bigint;
    found record;
BEGIN
    WHILE low < high LOOP
        middle := (low + high) / 2;
        SELECT r."offset", r.appended_at INTO found FROM read_stored(ARRAY[$1], ARRAY[middle], 1, 1) r;
        IF found."offset" IS NULL OR found.appended_at >= at THEN
            high := middle;
        ELSE
            low := least(found."offset" + 1, high);
        END IF;
    END LOOP;
    RETURN low;
END $$;

-- Replaces that of 002_outbox.sql, which explains it. An outbox has no blocks.
CREATE OR REPLACE FUNCTION read_outbox(commands text, max_records integer, max_bytes bigint)
RETURNS TABLE (partition_id integer, "offset" bigint, key bytea, value bytea)
LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
#variable_conflict use_column
DECLARE
    ids integer[];
    starts bigint[];
BEGIN
    SELECT array_agg(p.id ORDER BY p.id) INTO ids FROM topics t JOIN partitions p ON p.topic_id = t.id
    WHERE t.name = commands AND t.retention_ms IS NULL;
    IF ids IS NULL OR NOT pg_try_advisory_xact_lock(1910374400, ids[1]) THEN
        RETURN;
    END IF;
    PERFORM set_config('idle_in_transaction_session_timeout', '30s', true);
    SELECT array_agg(b.partition_id), array_agg(b.start_offset) INTO ids, starts FROM publish(ids, 20000) b;
    RETURN QUERY SELECT r.partition_id, r."offset", r.key, r.value FROM read(ids, starts, max_records, max_bytes) r;
END $$;

-- Say that a member lives for so many seconds more, delete the dead ones, and return the living.
CREATE OR REPLACE FUNCTION renew_member(group_id integer, sender text, seconds double precision)
RETURNS TABLE (member text, partitions integer[])
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
BEGIN
    INSERT INTO members VALUES ($1, sender, '{}') ON CONFLICT ON CONSTRAINT members_pkey DO NOTHING;
    INSERT INTO heartbeats VALUES ($1, clock_timestamp() + seconds * interval '1 second', sender);
    DELETE FROM members m WHERE m.group_id = $1 AND m.member NOT IN (SELECT l.member FROM living_members($1) l);
    RETURN QUERY SELECT * FROM living_members($1);
END $$;

-- Cleaning

-- The epoch that all cleaners share; NULL while the log is not finalized. A crash or a failover ends it, as it ends
-- those of writers: the log may then have lost records that a cleaner has read.
CREATE OR REPLACE FUNCTION cleaner_epoch() RETURNS bigint LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    IF NOT is_finalized() THEN
        RETURN NULL;
    END IF;
    RETURN coalesce((SELECT w.epoch FROM writers w WHERE w.transactional_id = 'the cleaner'), open_writer('the cleaner'));
END $$;

CREATE OR REPLACE FUNCTION is_cleaner_epoch(epoch bigint) RETURNS boolean
LANGUAGE sql STABLE SET search_path FROM CURRENT AS $$
    SELECT EXISTS (SELECT FROM writers w WHERE w.transactional_id = 'the cleaner' AND w.epoch = $1)
$$;

-- Replace the rows and blocks from `from_id` to `to_id` with new blocks. The caller has read `old_length` records
-- there, the first one at `from_offset`. Returns false, and changes nothing, if they have changed since.
--
-- No record is ever added between two others. So the same number between the same ids means the same records,
-- however another cleaner has packed them meanwhile.
CREATE OR REPLACE FUNCTION replace_stored(
    epoch bigint, p integer, from_offset bigint, from_id bigint, to_id bigint, old_length integer,
    lengths integer[], first_ids bigint[], ids bigint[], times bigint[], sizes integer[], packed bytea[], outlines bytea[]
) RETURNS boolean LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    after_offset CONSTANT bigint := from_offset + to_id - from_id + 1;
    covering spans[];
    last_span spans;
    known progress;
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);  -- after a crash, the old rows are back
    PERFORM pg_advisory_xact_lock(1910374410, p);  -- that of `lock_progress`
    IF NOT is_cleaner_epoch(epoch) OR (from_id, to_id, old_length::bigint) IS DISTINCT FROM (
        SELECT (min(r.first_id), max(r.id), sum(r.length)) FROM stored r
        WHERE r.partition_id = p AND r.id BETWEEN from_id AND to_id
    ) THEN
        RETURN false;
    END IF;
    covering := ARRAY(
        SELECT s FROM spans s
        WHERE s.partition_id = p AND s.start_offset < after_offset AND s.start_offset >= (
            SELECT b.start_offset FROM spans b
            WHERE b.partition_id = p AND b.start_offset <= from_offset ORDER BY b.start_offset DESC LIMIT 1
        ) ORDER BY s.start_offset
    );
    last_span := covering[cardinality(covering)];
    IF (last_span.end_offset >= after_offset) IS NOT TRUE
        OR EXISTS (SELECT FROM unnest(covering) s WHERE s.first_id - s.start_offset <> from_id - from_offset)
    THEN
        RAISE 'the ids % to % of partition % do not have consecutive offsets', from_id, to_id, p;
    END IF;
    DELETE FROM records r WHERE r.partition_id = p AND r.id BETWEEN from_id AND to_id;
    DELETE FROM blocks b WHERE b.partition_id = p AND b.id BETWEEN from_id AND to_id;
    INSERT INTO blocks SELECT p, n.* FROM unnest(lengths, first_ids, ids, times, sizes, packed, outlines) n;
    IF cardinality(covering) > 1 THEN
        -- One span for these ids, and one each for the rest of the first and of the last: see `merge_spans` for why
        -- spans must not grow without a limit. The last one may be the newest, so what it says of gaps is kept.
        SELECT * INTO known FROM progress b WHERE b.partition_id = p ORDER BY b.version DESC LIMIT 1;
        PERFORM save_progress(known);  -- a new version, so that `lock_progress` fails those who saw the old spans
        DELETE FROM spans s
        WHERE s.partition_id = p AND s.start_offset BETWEEN covering[1].start_offset AND last_span.start_offset;
        INSERT INTO spans
        SELECT p, n.low, n.high, n.low + from_id - from_offset,
               last_span.next_id, last_span.gaps, last_span.old_gaps, last_span.old_until
        FROM (
            VALUES (greatest(known.start_offset, covering[1].start_offset), from_offset),
                   (from_offset, after_offset), (after_offset, last_span.end_offset)
        ) n (low, high) WHERE n.low < n.high;
    END IF;
    RETURN true;
END $$;

-- Delete what retention no longer keeps: a part of one partition. Returns whether there may be more. `now` is in
-- milliseconds since 1970. A block is deleted when its newest record has expired.
--
-- Until the log is finalized, this also compacts, a partition after `compact_after` records. Then `cleaner.py` does.
CREATE OR REPLACE FUNCTION clean(now bigint, compact_after bigint) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    slice CONSTANT bigint := 2000;
    compacts CONSTANT boolean := NOT is_finalized();
    topic record;
    p progress;
    span spans;
    tail spans;
    from_id bigint;
    to_id bigint;
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);  -- after a crash, the next call deletes them again
    FOR topic IN
        SELECT t.cleanup, t.retention_ms, q.id AS partition_id FROM partitions q JOIN topics t ON t.id = q.topic_id
        WHERE CASE t.cleanup WHEN 'compact' THEN compacts ELSE t.retention_ms IS NOT NULL END ORDER BY q.id
    LOOP
        SELECT * INTO p FROM progress b WHERE b.partition_id = topic.partition_id ORDER BY b.version DESC LIMIT 1;
        SELECT * INTO tail FROM spans s WHERE s.partition_id = p.partition_id ORDER BY s.start_offset DESC LIMIT 1;
        CONTINUE WHEN tail.partition_id IS NULL;
        IF topic.cleanup = 'delete' THEN
            CONTINUE WHEN p.start_offset >= tail.end_offset OR NOT lock_progress(p);
            SELECT * INTO span FROM spans s
            WHERE s.partition_id = p.partition_id AND s.start_offset <= p.start_offset
            ORDER BY s.start_offset DESC LIMIT 1;
            from_id := span.first_id + p.start_offset - span.start_offset;
            to_id := span.first_id + span.end_offset - span.start_offset;
            -- Up to the first row that stays, or that begins after the slice.
            to_id := least(to_id, (
                SELECT r.id FROM records r
                WHERE r.partition_id = p.partition_id AND r.id >= from_id AND r.id < to_id
                    AND (r.appended_at >= now - topic.retention_ms OR r.id >= from_id + slice)
                ORDER BY r.id LIMIT 1
            ), (
                SELECT b.first_id FROM blocks b
                WHERE b.partition_id = p.partition_id AND b.id >= from_id AND b.id < to_id
                    AND (b.appended_at >= now - topic.retention_ms OR b.first_id >= from_id + slice)
                ORDER BY b.id LIMIT 1
            ));
            CONTINUE WHEN to_id = from_id;
            DELETE FROM records r WHERE r.partition_id = p.partition_id AND r.id >= from_id AND r.id < to_id;
            DELETE FROM blocks b WHERE b.partition_id = p.partition_id AND b.id >= from_id AND b.id < to_id;
            p.start_offset := p.start_offset + to_id - from_id;
            -- The newest span stays: it says how far the partition was looked at.
            DELETE FROM spans s WHERE s.partition_id = p.partition_id AND s.start_offset = span.start_offset
                AND s.end_offset <= p.start_offset AND s.start_offset < tail.start_offset;
        ELSE
            CONTINUE WHEN tail.next_id - p.compacted_to <= compact_after OR NOT lock_progress(p);
            to_id := least(tail.next_id, p.compacted_to + slice);
            DELETE FROM records old USING (
                SELECT r.key, max(r.id) AS id FROM records r
                WHERE r.partition_id = p.partition_id AND r.id >= p.compacted_to AND r.id < to_id GROUP BY r.key
            ) newest
            WHERE old.partition_id = p.partition_id AND old.is_compacted AND old.key = newest.key
                AND old.id < newest.id;
            p.compacted_to := to_id;
        END IF;
        PERFORM save_progress(p);
        RETURN true;
    END LOOP;
    -- Clients that were killed leave their writers. Anyone who comes back later is fenced, and opens another one.
    DELETE FROM writers w WHERE w.used_at < statement_timestamp() - interval '7 days';
    DELETE FROM heartbeats h USING groups g
    WHERE h.group_id = g.id AND h.expires_at < statement_timestamp() - interval '1 minute';
    IF NOT compacts THEN
        RETURN false;
    END IF;
    DELETE FROM records r WHERE (r.partition_id, r.id) IN (
        SELECT t.partition_id, t.id FROM records t CROSS JOIN LATERAL (
            SELECT * FROM progress b WHERE b.partition_id = t.partition_id ORDER BY b.version DESC LIMIT 1
        ) b
        WHERE t.is_compacted AND t.value IS NULL AND t.appended_at < now - 3600000 AND t.id < b.compacted_to
        LIMIT slice
    );
    RETURN FOUND;
END $$;

-- Release 0.2.0

-- When one of its processes was last seen, in milliseconds since 1970. A sequence is set without locks or dead rows.
-- They may be running now.
CREATE SEQUENCE IF NOT EXISTS old_release_seen_at;
SELECT setval('old_release_seen_at', now_ms());

CREATE OR REPLACE FUNCTION admit_old_release() RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    IF is_finalized() THEN
        RAISE 'this log has compressed blocks, which Tidelog 0.2.0 cannot read. Upgrade this process'
            USING ERRCODE = 'TL002';
    ELSIF abs(now_ms() - coalesce(pg_sequence_last_value('old_release_seen_at'), 0)) > 1000 THEN
        PERFORM setval('old_release_seen_at', now_ms());
    END IF;
END $$;

CREATE OR REPLACE FUNCTION publish(partition_ids integer[])
RETURNS TABLE (partition_id integer, start_offset bigint, end_offset bigint)
LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    PERFORM admit_old_release();
    RETURN QUERY SELECT * FROM publish(partition_ids, 20000);
END $$;

CREATE OR REPLACE FUNCTION heartbeat(group_id integer, sender text, seconds double precision)
RETURNS TABLE (member text, partitions integer[]) LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    PERFORM admit_old_release();
    RETURN QUERY SELECT * FROM renew_member(group_id, sender, seconds);
END $$;

-- A call may begin before the log is finalized and find a block.
CREATE OR REPLACE FUNCTION read(partition_ids integer[], offsets bigint[], max_records integer, max_bytes bigint)
RETURNS TABLE (partition_id integer, "offset" bigint, key bytea, value bytea, headers bytea)
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT AS $$
DECLARE
    is_block boolean;
BEGIN
    FOR partition_id, "offset", key, value, headers, is_block IN
        SELECT r.partition_id, r."offset", r.key, r.value, r.headers, r.block IS NOT NULL
        FROM read_stored(partition_ids, offsets, max_records, max_bytes) r
    LOOP
        IF is_block THEN
            RAISE 'this process cannot read a compressed block of the log. Upgrade it' USING ERRCODE = 'TL002';
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
