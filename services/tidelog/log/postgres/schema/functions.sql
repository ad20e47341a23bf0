-- The current functions, views and triggers of the log. `001_log.sql` and `012_blocks.sql` explain its tables.
--
--   1. Append    `append_and_notify` checks the writer's fence and inserts records. Each gets an id from the
--                sequence of its partition, but no offset yet. After the commit, it notifies the readers.
--   2. Publish   A reader calls `publish_and_fetch`. `publish` gives offsets to the committed records, and stores
--                them as spans of ids. `read_stored` follows the spans to the rows and blocks.
--   3. Groups    Members call `renew_member` to stay in their consumer group, and `commit_offsets` to save their
--                position.
--   4. Clean     One member applies retention with `clean`, and packs rows into blocks with `replace_stored`.
--   5. Enqueue   Applications call `tidelog.enqueue`, which appends a command in their own transaction. If the log
--                is elsewhere, projectors forward it with `read_outbox` and `delete_forwarded`.
--   6. Topics, and the repair of sequences after the database has moved.
--
-- Every upgrade runs this file after the numbered ones, so a change here needs a new numbered file, even one with only a
-- comment. Processes of the last release keep calling these functions: add one beside a function whose parameters change.
--
-- `search_path` is part of each function, because callers have their own. Without it, write `pg_catalog.` unless the
-- arguments have the exact types: otherwise another role's function in `public` could be the better match.
--
-- The functions turn JIT off, which would compile their statements for every call once the tables are large. Those without
-- settings read no table that grows.
--
-- Appends assign to `ignored` instead of using PERFORM, which would start a query for each call.

-- The server's clock, in milliseconds since 1970.
CREATE OR REPLACE FUNCTION now_ms() RETURNS bigint LANGUAGE sql AS
$$ SELECT (extract(epoch FROM clock_timestamp()) * 1000.0)::bigint $$;

-- All rows and blocks. A record is in exactly one of the two tables.
CREATE OR REPLACE VIEW stored AS
SELECT partition_id, id AS first_id, id, appended_at, 1 AS length,
       coalesce(length(key), 0) + coalesce(length(value), 0) + coalesce(length(headers), 0) AS size,
       key, value, headers, NULL::bytea AS block, NULL::bytea AS outline
FROM records
UNION ALL
SELECT partition_id, first_id, id, appended_at, length, size, NULL::bytea, NULL::bytea, NULL::bytea, block, outline
FROM blocks;

-- ======== 1. Append =================================================================================================

-- Fences all earlier writers of the id. Waits until their transactions have ended.
-- Epochs are random, because a server that has lost the last one must not give it to another writer.
CREATE OR REPLACE FUNCTION open_writer(transactional_id text) RETURNS bigint
LANGUAGE sql SET search_path FROM CURRENT SET jit = off AS $$
    INSERT INTO writers AS w VALUES (open_writer.transactional_id, hashtextextended(gen_random_uuid()::text, 0), now())
    ON CONFLICT (transactional_id) DO UPDATE SET epoch = excluded.epoch, used_at = excluded.used_at RETURNING epoch
$$;

-- Append records. `writer` is the transactional id; NULL appends without a fence.
-- Returns false, and appends nothing, if `epoch` is not the newest one of the writer.
CREATE OR REPLACE FUNCTION append(
    writer text, epoch bigint, partition_ids integer[], are_compacted boolean[],
    keys bytea[], "values" bytea[], headers bytea[]
) RETURNS boolean LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off AS $$
DECLARE
    last_use timestamptz;
    ignored text;
BEGIN
    IF writer IS NOT NULL THEN
        -- The lock makes a newer writer wait until this transaction has ended.
        SELECT w.used_at INTO last_use FROM writers w
        WHERE w.transactional_id = writer AND w.epoch = append.epoch FOR SHARE;
        IF NOT FOUND THEN
            RETURN false;
        END IF;
        IF last_use < now() - interval '1 day' THEN
            UPDATE writers w SET used_at = now() WHERE w.transactional_id = writer;
        END IF;
    END IF;
    -- `publish` relies on two things. A record that it sees survives a crash; `append_and_notify` explains the
    -- exception. And a transaction gets its transaction id before the ids of its records.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    ignored := check_ids(partition_ids);
    ignored := pg_current_xact_id();
    IF true = ANY (are_compacted) THEN
        -- Compaction keeps the highest id of a key, so here ids must be in the order of the commits.
        PERFORM pg_advisory_xact_lock(1910374403, c.partition_id) FROM (
            SELECT DISTINCT r.partition_id FROM unnest(partition_ids, are_compacted) AS r (partition_id, is_compacted)
            WHERE r.is_compacted ORDER BY r.partition_id
        ) c;
    END IF;
    INSERT INTO records
    SELECT r.partition_id, nextval('record_ids_' || r.partition_id), now_ms(), r.is_compacted,
           r.key, r.value, r.headers
    FROM unnest(partition_ids, are_compacted, keys, "values", append.headers)
        AS r (partition_id, is_compacted, key, value, headers);
    RETURN true;
END $$;

-- Append records, and then notify the readers of these partitions, in one round trip. The notification has a
-- transaction of its own, because one that notifies holds a lock of the whole server while it waits for the disk.
--
-- Without `is_durable`, this does not wait for the disk. That is safe for commands. An engine's commit also writes to the
-- disk whatever was committed before it, so the commands that it has decided. And if a crash loses a command that
-- the engine has only read, the crash has fenced that engine, too.
--
-- In all three such procedures, only `publish_newest` may insert after the COMMIT: see `_is_rolled_back` in `session.py`.
CREATE OR REPLACE PROCEDURE append_and_notify(
    writer text, epoch bigint, partition_ids integer[], are_compacted boolean[],
    keys bytea[], "values" bytea[], headers bytea[], notified_ids integer[], is_durable boolean,
    INOUT is_appended boolean
) LANGUAGE plpgsql AS $$  -- a procedure with settings could not commit
DECLARE
    first_ids bigint[];
    p integer;
    length integer;
    ignored text;
BEGIN
    FOR i IN 1 .. pg_catalog.cardinality(notified_ids) LOOP
        first_ids[i] := pg_catalog.pg_sequence_last_value('tidelog_log.record_ids_' || notified_ids[i]::text) + 1;
    END LOOP;
    is_appended := tidelog_log.append(writer, epoch, partition_ids, are_compacted, keys, "values", headers);
    IF NOT is_appended THEN
        RETURN;
    ELSIF NOT is_durable THEN
        ignored := set_config('synchronous_commit', 'off', true);
    END IF;
    COMMIT;
    ignored := set_config('synchronous_commit', 'off', true);
    FOR i IN 1 .. pg_catalog.cardinality(notified_ids) LOOP
        p := notified_ids[i];
        -- If the lock is taken, `notify_steadily` will notify for this append.
        CONTINUE WHEN NOT pg_try_advisory_xact_lock_shared(1910374404, p);
        length := pg_catalog.cardinality(pg_catalog.array_positions(partition_ids, p));
        -- The last id is higher if another append took ids at the same time.
        ignored := pg_notify('tidelog_log_' || p::text, CASE pg_catalog.currval('tidelog_log.record_ids_' || p::text)
            WHEN first_ids[i] + length - 1 THEN tidelog_log.publish_newest(p, first_ids[i], length) ELSE ''
        END);
    END LOOP;
END $$;

-- `append_and_notify` for one record of a topic that is not compacted, without a fence. It takes half the time.
-- Clients send most commands this way.
CREATE OR REPLACE PROCEDURE append_one_and_notify(
    partition_id integer, key bytea, value bytea, headers bytea, is_durable boolean
) LANGUAGE plpgsql AS $$
DECLARE
    id bigint;
    ignored text;
BEGIN
    IF is_durable = (current_setting('synchronous_commit') = 'off') THEN
        ignored := set_config('synchronous_commit', CASE WHEN is_durable THEN 'on' ELSE 'off' END, true);
    END IF;
    ignored := tidelog_log.check_ids(ARRAY[partition_id]);
    ignored := pg_current_xact_id();
    id := pg_catalog.nextval('tidelog_log.record_ids_' || partition_id::text);
    INSERT INTO tidelog_log.records VALUES (partition_id, id, tidelog_log.now_ms(), false, key, value, headers);
    COMMIT;
    IF pg_try_advisory_xact_lock_shared(1910374404, partition_id) THEN
        ignored := set_config('synchronous_commit', 'off', true);
        ignored := pg_notify('tidelog_log_' || partition_id::text, tidelog_log.publish_newest(partition_id, id, 1));
    END IF;
END $$;

-- Take consecutive ids, and return the last. Appends take no common lock, so another one may get an id in between.
-- Then these stay unused, as after a rollback. That is rare: such blocks go to partitions with one writer.
CREATE OR REPLACE FUNCTION take_ids(partition_id integer, length integer) RETURNS bigint
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off AS $$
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

-- Like `append`, but an element with a length is a block: its key is the outline, and its value the block.
CREATE OR REPLACE FUNCTION append_blocks(
    writer text, epoch bigint, partition_ids integer[], are_compacted boolean[],
    keys bytea[], "values" bytea[], headers bytea[], lengths integer[], sizes integer[]
) RETURNS boolean LANGUAGE plpgsql SET search_path FROM CURRENT
SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    ignored text;
BEGIN
    IF NOT append(writer, epoch, '{}', '{}', '{}', '{}', '{}') THEN  -- checks the fence
        RETURN false;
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

-- Like `append_and_notify`, with blocks. `notified_lengths` has the number of records for each notified partition.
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
        -- `fetch_newest` finds no blocks. Its caller would notice that, and search.
        ignored := pg_notify('tidelog_log_' || p::text, CASE
            WHEN lengths[pg_catalog.array_position(partition_ids, p)] IS NULL THEN news ELSE ''
        END);
    END LOOP;
END $$;

-- Notify the readers of a partition every 2 ms, while at least 50 records are appended in each 0.1 s. A reader calls
-- this when it gets many notifications: each costs its sender a transaction, and wakes every process that listens to
-- anything in this database.
CREATE OR REPLACE PROCEDURE notify_steadily(partition_id integer) LANGUAGE plpgsql AS $$
DECLARE
    ids CONSTANT regclass := 'tidelog_log.record_ids_' || partition_id::text;
    last_id bigint := pg_catalog.pg_sequence_last_value(ids);
BEGIN
    IF NOT pg_try_advisory_lock(1910374405, partition_id) THEN
        RETURN;  -- another reader has called it
    END IF;
    -- An append that finds this lock taken does not notify. It has committed, so the next notification is enough.
    PERFORM pg_advisory_lock(1910374404, partition_id);
    FOR i IN 1 .. 1000 LOOP
        PERFORM pg_catalog.pg_sleep(0.002), set_config('synchronous_commit', 'off', true),
            pg_notify('tidelog_log_' || partition_id::text, '');
        COMMIT;
        IF i % 50 = 0 THEN
            EXIT WHEN pg_catalog.pg_sequence_last_value(ids) < last_id + 50;
            last_id := pg_catalog.pg_sequence_last_value(ids);
        END IF;
    END LOOP;
    PERFORM pg_advisory_unlock(1910374404, partition_id), pg_advisory_unlock(1910374405, partition_id),
        set_config('synchronous_commit', 'off', true), pg_notify('tidelog_log_' || partition_id::text, '');
END $$;

-- Release 0.11.0 asks this before it writes blocks. Every log may have them since `022_finalize.sql`.
CREATE OR REPLACE FUNCTION is_finalized() RETURNS boolean LANGUAGE sql STABLE AS $$ SELECT true $$;

-- ======== 2. Publish and read =======================================================================================

-- Give offsets to the committed records that have none, to at most `max_rows` rows and blocks in each partition, and
-- return the bounds of the partitions. `001_log.sql` explains why ids are not offsets. With 0 rows it takes no lock.
CREATE OR REPLACE FUNCTION publish(partition_ids integer[], max_rows integer)
RETURNS TABLE (partition_id integer, start_offset bigint, end_offset bigint)
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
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
            EXIT WHEN is_locked OR found_length = 0 OR max_rows = 0;
            -- There are new records: lock the partition and search again. This is no row lock, because that would
            -- give this transaction its id too early (see below).
            PERFORM pg_advisory_xact_lock(1910374402, p);
            is_locked := true;
        END LOOP;
        IF max_rows = 0 THEN
            found_length := 0;
        ELSIF found_length > 0 THEN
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
        -- Only the newest span gets the gaps. Each gap begins a span, so a copy in each would take quadratic time.
        INSERT INTO spans
        SELECT t.partition_id, t.end_offset + r.ends - r.length, t.end_offset + r.ends, r.first_id, t.next_id,
               CASE WHEN r.is_newest THEN t.gaps ELSE '{}' END, CASE WHEN r.is_newest THEN t.old_gaps ELSE '{}' END,
               coalesce(t.old_until, pg_current_xact_id())
        FROM unnest(new_tails, new_ranges) AS t (
            partition_id, start_offset, end_offset, first_id, next_id, gaps, old_gaps, old_until, found
        ) CROSS JOIN LATERAL (
            SELECT lower(r) AS first_id, upper(r) - lower(r) AS length,
                   sum(upper(r) - lower(r)) OVER (ORDER BY lower(r)) AS ends,
                   lead(r) OVER (ORDER BY lower(r)) IS NULL AS is_newest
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
) LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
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

-- Publish and read in one round trip: first a row with the bounds of each partition, then the rows and blocks.
CREATE OR REPLACE FUNCTION publish_and_fetch(
    partition_ids integer[], offsets bigint[], max_rows integer, max_records integer, max_bytes bigint
) RETURNS TABLE (
    partition_id integer, "offset" bigint, end_offset bigint, key bytea, value bytea, headers bytea, block bytea,
    is_limit boolean, appended_at bigint
) LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off AS $$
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
        RETURN QUERY SELECT r.partition_id, r."offset", NULL::bigint, r.key, r.value, r.headers, r.block, r.is_limit,
                            r.appended_at
        FROM read_stored(partition_ids, offsets, max_records, max_bytes) r;
    END IF;
END $$;

-- The same without the times. 0.12.0 calls it, and so does a reader that has not yet noticed the upgrade.
CREATE OR REPLACE FUNCTION publish_and_read(
    partition_ids integer[], offsets bigint[], max_rows integer, max_records integer, max_bytes bigint
) RETURNS TABLE (
    partition_id integer, "offset" bigint, end_offset bigint, key bytea, value bytea, headers bytea, block bytea,
    is_limit boolean
) LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off AS $$
BEGIN
    RETURN QUERY SELECT r.partition_id, r."offset", r.end_offset, r.key, r.value, r.headers, r.block, r.is_limit
    FROM publish_and_fetch($1, $2, $3, $4, $5) r;
END $$;

-- Give offsets to committed records with consecutive ids, if they are the next ones of their partition. Returns the
-- payload of the notification: the first offset, the first id and the number of records. With it, readers call
-- `fetch_newest`. It is empty if they must search, because others may come first, or the records may be too large.
CREATE OR REPLACE FUNCTION publish_newest(partition_id integer, first_id bigint, length integer) RETURNS text
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    first_offset bigint;
BEGIN
    IF pg_try_advisory_xact_lock(1910374402, partition_id) THEN
        INSERT INTO spans
        SELECT $1, tail.end_offset, tail.end_offset + length, $2, $2 + length, '{}', '{}', tail.old_until
        FROM (SELECT * FROM spans s WHERE s.partition_id = $1 ORDER BY s.start_offset DESC LIMIT 1) tail
        WHERE tail.next_id = $2 AND isempty(tail.gaps) AND isempty(tail.old_gaps)
        RETURNING start_offset INTO first_offset;
    END IF;
    RETURN CASE WHEN first_offset IS NULL OR length >= 10 THEN '' ELSE concat_ws(' ', first_offset, $2, length) END;
END $$;

-- The records that a notification names. Every role of the database may send one, so the ids come from the span.
CREATE OR REPLACE FUNCTION fetch_newest(partition_id integer, first_offset bigint, length integer)
RETURNS TABLE (key bytea, value bytea, headers bytea, appended_at bigint) LANGUAGE plpgsql STABLE
SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    from_id bigint;
BEGIN
    SELECT s.first_id INTO from_id FROM tidelog_log.spans s
    WHERE s.partition_id = $1 AND s.start_offset = first_offset AND s.end_offset = first_offset + length;
    RETURN QUERY SELECT r.key, r.value, r.headers, r.appended_at FROM tidelog_log.records r
    WHERE r.partition_id = $1 AND r.id >= from_id AND r.id < from_id + length ORDER BY r.id;
END $$;

-- The same without the times. 0.12.0 calls it, and so does a reader that has not yet noticed the upgrade.
CREATE OR REPLACE FUNCTION read_newest(partition_id integer, first_offset bigint, length integer)
RETURNS TABLE (key bytea, value bytea, headers bytea) LANGUAGE plpgsql STABLE SET jit = off AS $$
BEGIN
    RETURN QUERY SELECT r.key, r.value, r.headers FROM tidelog_log.fetch_newest($1, $2, $3) r;
END $$;

-- The offset after the last row or block that was appended before `at` (milliseconds since 1970).
-- Bisects, because times grow with the offsets, except where a clock was set back.
CREATE OR REPLACE FUNCTION offset_at(partition_id integer, low bigint, high bigint, at bigint) RETURNS bigint
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET jit = off AS $$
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

-- ======== 3. Consumer groups ========================================================================================

-- The members whose last heartbeat has not expired. Heartbeats last for seconds, so one that ends much later was written
-- before the server's clock was set back. It would let a dead member keep its partitions.
CREATE OR REPLACE FUNCTION living_members(group_id integer) RETURNS TABLE (member text, partitions integer[])
LANGUAGE sql STABLE SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off AS $$
    SELECT m.member, m.partitions FROM members m
    WHERE m.group_id = living_members.group_id AND m.member IN (
        SELECT h.member FROM heartbeats h
        WHERE h.group_id = living_members.group_id AND h.expires_at > statement_timestamp()
            AND h.expires_at < statement_timestamp() + interval '1 minute'
    ) ORDER BY m.member
$$;

-- Say that a member lives for so many seconds more, delete the dead ones, and return the living.
CREATE OR REPLACE FUNCTION renew_member(group_id integer, sender text, seconds double precision)
RETURNS TABLE (member text, partitions integer[])
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
BEGIN
    INSERT INTO members VALUES ($1, sender, '{}') ON CONFLICT ON CONSTRAINT members_pkey DO NOTHING;
    INSERT INTO heartbeats VALUES ($1, clock_timestamp() + seconds * interval '1 second', sender);
    DELETE FROM members m WHERE m.group_id = $1 AND m.member NOT IN (SELECT l.member FROM living_members($1) l);
    RETURN QUERY SELECT * FROM living_members($1);
END $$;

-- As `living_members`, with the copies that each has announced.
CREATE OR REPLACE FUNCTION living_copies(group_id integer) RETURNS TABLE (member text, partitions integer[], copies text)
LANGUAGE sql STABLE SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off AS $$
    SELECT m.member, m.partitions, m.copies FROM living_members($1) l
    JOIN members m ON m.group_id = $1 AND m.member = l.member ORDER BY m.member
$$;

-- As `renew_member`, for a member that keeps copies. The others never see its row without them, since they would then
-- give it partitions at once.
CREATE OR REPLACE FUNCTION renew_copies(group_id integer, sender text, seconds double precision, announced text)
RETURNS TABLE (member text, partitions integer[], copies text)
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    PERFORM renew_member($1, sender, seconds);
    UPDATE members m SET copies = announced
    WHERE m.group_id = $1 AND m.member = sender AND m.copies IS DISTINCT FROM announced;
    RETURN QUERY SELECT * FROM living_copies($1);
END $$;

-- Commit a member's offsets, except for partitions that it does not own. Observers handle an event again if its
-- offset is lost in a crash, so the commit need not wait for the disk.
CREATE OR REPLACE FUNCTION commit_offsets(
    group_id integer, member text, partitions integer[], offsets bigint[], notes text[]
) RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT
SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    item record;
    before bigint;
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);
    FOR item IN
        SELECT * FROM unnest(partitions, offsets, notes) AS c (partition, next_offset, note)
        WHERE EXISTS (
            SELECT FROM members m WHERE m.group_id = $1 AND m.member = $2 AND c.partition = ANY (m.partitions)
        )
    LOOP
        SELECT o.version INTO before FROM group_offsets o
        WHERE o.group_id = $1 AND o.partition = item.partition ORDER BY o.version DESC LIMIT 1;
        INSERT INTO group_offsets (group_id, partition, next_offset, note)
        VALUES ($1, item.partition, item.next_offset, item.note);
        DELETE FROM group_offsets o WHERE o.group_id = $1 AND o.partition = item.partition AND o.version = before;
    END LOOP;
END $$;

-- The newest offset that the group has committed for each partition.
CREATE OR REPLACE FUNCTION committed_offsets(group_id integer)
RETURNS TABLE (partition integer, next_offset bigint, note text)
LANGUAGE sql STABLE SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off AS $$
    SELECT p.partition, o.next_offset, o.note
    FROM groups g JOIN partitions p ON p.topic_id = g.topic_id CROSS JOIN LATERAL (
        SELECT * FROM group_offsets o
        WHERE o.group_id = g.id AND o.partition = p.partition ORDER BY o.version DESC LIMIT 1
    ) o
    WHERE g.id = committed_offsets.group_id
$$;

-- ======== 4. Clean ==================================================================================================

-- Whether one of these members is the one that cleans for all processes.
CREATE OR REPLACE FUNCTION has_cleaner(members text[]) RETURNS boolean
LANGUAGE sql STABLE SET search_path FROM CURRENT SET jit = off AS $$
    SELECT coalesce((
        SELECT l.member FROM groups g, living_members(g.id) l ORDER BY g.id, l.member LIMIT 1
    ) = ANY (has_cleaner.members), false)
$$;

-- The epoch that all cleaners share. A crash or a failover ends it, as it ends those of writers: the log may then have
-- lost records that a cleaner has read.
CREATE OR REPLACE FUNCTION cleaner_epoch() RETURNS bigint LANGUAGE plpgsql SET search_path FROM CURRENT
SET jit = off AS $$
BEGIN
    RETURN coalesce((SELECT w.epoch FROM writers w WHERE w.transactional_id = 'the cleaner'), open_writer('the cleaner'));
END $$;

CREATE OR REPLACE FUNCTION is_cleaner_epoch(epoch bigint) RETURNS boolean
LANGUAGE sql STABLE SET search_path FROM CURRENT SET jit = off AS $$
    SELECT EXISTS (SELECT FROM writers w WHERE w.transactional_id = 'the cleaner' AND w.epoch = $1)
$$;

-- Lock the progress of a partition for a change. Returns false if another process changes it, or has changed it.
CREATE OR REPLACE FUNCTION lock_progress(known progress) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    IF NOT pg_try_advisory_xact_lock(1910374410, known.partition_id) THEN
        RETURN false;
    END IF;
    -- Another statement, which sees what was committed before the lock.
    RETURN known.version = (
        SELECT b.version FROM progress b WHERE b.partition_id = known.partition_id ORDER BY b.version DESC LIMIT 1
    );
END $$;

CREATE OR REPLACE FUNCTION save_progress(changed progress) RETURNS void
LANGUAGE sql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off AS $$
    INSERT INTO progress (partition_id, start_offset, compacted_to, merged_to)
    VALUES (changed.partition_id, changed.start_offset, changed.compacted_to, changed.merged_to);
    DELETE FROM progress b WHERE b.partition_id = changed.partition_id AND b.version = changed.version;
$$;

-- The consumer groups that retention must not pass in a partition, each with the first offset that it needs. Engines
-- and projectors need everything until they have reported an offset, which those of release 0.11.0 never do. Only
-- `commands`, `links` and `transitions` have such readers. PL/pgSQL keeps the plan, which costs more than the query.
CREATE OR REPLACE FUNCTION needed_offsets(partition_id integer) RETURNS TABLE (group_name text, next_offset bigint)
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET jit = off SET plan_cache_mode = force_generic_plan AS $$
BEGIN
    RETURN QUERY WITH topic AS (
        SELECT t.id, p.partition, words[1] AS prefix, words[2] AS kind
        FROM partitions p JOIN topics t ON t.id = p.topic_id,
            regexp_match(t.name, '^(.+)[.](commands|links|transitions)$') words
        WHERE p.id = $1 AND words IS NOT NULL
    )
    SELECT t.prefix || role, coalesce(r.next_offset, 0)
    FROM topic t JOIN unnest(ARRAY['-engine', '-projector']) role ON role = '-engine' OR t.kind = 'transitions'
    LEFT JOIN reported_offsets r ON r.partition_id = $1 AND r.group_name = t.prefix || role
    UNION ALL
    SELECT g.name, o.next_offset FROM topic t JOIN groups g ON g.topic_id = t.id, committed_offsets(g.id) o
    WHERE o.partition = t.partition AND starts_with(g.name, t.prefix || '-observer-');
END $$;

-- Delete what retention no longer keeps: a part of one partition. Returns whether there may be more. `now` is in
-- milliseconds since 1970. A block is deleted when its newest record has expired, and no reader needs it.
--
-- `compact_after` has no effect, but release 0.11.0 passes it. `cleaner.py` does the compaction.
CREATE OR REPLACE FUNCTION clean(now bigint, compact_after bigint) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    slice CONSTANT bigint := 2000;
    topic record;
    p progress;
    span spans;
    tail spans;
    from_id bigint;
    to_id bigint;
    needed_id bigint;
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);  -- after a crash, the next call deletes them again
    FOR topic IN
        SELECT t.retention_ms, q.id AS partition_id FROM partitions q JOIN topics t ON t.id = q.topic_id
        WHERE t.cleanup = 'delete' AND t.retention_ms IS NOT NULL ORDER BY q.id
    LOOP
        SELECT * INTO p FROM progress b WHERE b.partition_id = topic.partition_id ORDER BY b.version DESC LIMIT 1;
        SELECT * INTO tail FROM spans s WHERE s.partition_id = p.partition_id ORDER BY s.start_offset DESC LIMIT 1;
        CONTINUE WHEN tail.partition_id IS NULL;
        CONTINUE WHEN p.start_offset >= tail.end_offset OR NOT lock_progress(p);
        SELECT * INTO span FROM spans s
        WHERE s.partition_id = p.partition_id AND s.start_offset <= p.start_offset
        ORDER BY s.start_offset DESC LIMIT 1;
        from_id := span.first_id + p.start_offset - span.start_offset;
        to_id := span.first_id + span.end_offset - span.start_offset;
        needed_id := least(to_id, (
            SELECT from_id + min(n.next_offset) - p.start_offset FROM needed_offsets(p.partition_id) n
        ));
        CONTINUE WHEN needed_id <= from_id;
        -- Up to the first row that stays, or that begins after the slice.
        to_id := least(to_id, (
            SELECT r.id FROM records r
            WHERE r.partition_id = p.partition_id AND r.id >= from_id AND r.id < to_id
                AND (r.appended_at >= now - topic.retention_ms OR r.id >= least(from_id + slice, needed_id))
            ORDER BY r.id LIMIT 1
        ), (
            SELECT b.first_id FROM blocks b
            WHERE b.partition_id = p.partition_id AND b.id >= from_id AND b.id < to_id
                AND (b.appended_at >= now - topic.retention_ms OR b.first_id >= from_id + slice OR b.id >= needed_id)
            ORDER BY b.id LIMIT 1
        ));
        CONTINUE WHEN to_id = from_id;
        DELETE FROM records r WHERE r.partition_id = p.partition_id AND r.id >= from_id AND r.id < to_id;
        DELETE FROM blocks b WHERE b.partition_id = p.partition_id AND b.id >= from_id AND b.id < to_id;
        p.start_offset := p.start_offset + to_id - from_id;
        -- The newest span stays: it says how far the partition was looked at.
        DELETE FROM spans s WHERE s.partition_id = p.partition_id AND s.start_offset = span.start_offset
            AND s.end_offset <= p.start_offset AND s.start_offset < tail.start_offset;
        PERFORM save_progress(p);
        RETURN true;
    END LOOP;
    -- Clients that were killed leave their writers. Anyone who comes back later is fenced, and opens another one.
    DELETE FROM writers w WHERE w.used_at < statement_timestamp() - interval '7 days';
    DELETE FROM heartbeats h USING groups g
    WHERE h.group_id = g.id AND h.expires_at < statement_timestamp() - interval '1 minute';
    RETURN false;
END $$;

-- Replace the rows and blocks from `from_id` to `to_id` with new blocks. The caller has read `old_length` records
-- there, the first one at `from_offset`. Returns false, and changes nothing, if they have changed since.
--
-- No record is ever added between two others. So the same number between the same ids means the same records,
-- however another cleaner has packed them meanwhile.
CREATE OR REPLACE FUNCTION replace_stored(
    epoch bigint, p integer, from_offset bigint, from_id bigint, to_id bigint, old_length integer,
    lengths integer[], first_ids bigint[], ids bigint[], times bigint[], sizes integer[], packed bytea[], outlines bytea[]
) RETURNS boolean LANGUAGE plpgsql SET search_path FROM CURRENT
SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    after_offset CONSTANT bigint := from_offset + to_id - from_id + 1;
    covering spans[];
    last_span spans;
    known progress;
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);  -- after a crash, the old rows are back
    PERFORM pg_advisory_xact_lock(1910374410, p);  -- the same lock as in `lock_progress`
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

-- Join neighbouring spans: `publish` makes one or more for each append. Returns whether there may be more.
CREATE OR REPLACE FUNCTION merge_spans() RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    p progress;
    until bigint;
BEGIN
    FOR p IN
        SELECT b.* FROM partitions q CROSS JOIN LATERAL (
            SELECT * FROM progress b WHERE b.partition_id = q.id ORDER BY b.version DESC LIMIT 1
        ) b ORDER BY q.id
    LOOP
        p.merged_to := greatest(p.merged_to, p.start_offset);
        SELECT s.start_offset INTO until FROM spans s
        WHERE s.partition_id = p.partition_id AND s.start_offset >= p.merged_to
        ORDER BY s.start_offset OFFSET 1000 LIMIT 1;
        CONTINUE WHEN until IS NULL OR NOT lock_progress(p);
        WITH replaced AS (
            DELETE FROM spans s
            WHERE s.partition_id = p.partition_id AND s.start_offset >= p.merged_to AND s.start_offset < until
            RETURNING *
        ), compared AS (
            SELECT *, first_id - start_offset IS DISTINCT FROM lag(first_id - start_offset) OVER by_offset AS is_first
            FROM replaced WINDOW by_offset AS (ORDER BY start_offset)
        ), grouped AS (
            SELECT *, count(*) FILTER (WHERE is_first) OVER (ORDER BY start_offset) AS number FROM compared
        ), merged AS (
            INSERT INTO spans
            SELECT p.partition_id, min(start_offset), max(end_offset), min(first_id), max(next_id), '{}', '{}', '0'
            FROM grouped GROUP BY number RETURNING start_offset, end_offset
        )
        -- A span that can still grow is looked at again. Its length is limited, because a reader in the middle
        -- of it has to pass the dead rows of all spans that it replaced.
        SELECT CASE WHEN m.end_offset - m.start_offset < 50000 THEN m.start_offset ELSE until END INTO p.merged_to
        FROM merged m ORDER BY m.start_offset DESC LIMIT 1;
        PERFORM save_progress(p);
        RETURN true;
    END LOOP;
    RETURN false;
END $$;

-- ======== 5. Enqueue in the transaction of an application ===========================================================

-- `tidelog.enqueue` appends a command to the topic `<prefix>.commands` of this database. If Tidelog's log is here,
-- engines read it like any other. If not, the topic is an outbox: it has no retention and no blocks, and projectors
-- forward its records to the log and delete them.

-- Kafka's hash of a key, for its default partitioner.
CREATE OR REPLACE FUNCTION murmur2(data bytea) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE SET search_path FROM CURRENT AS $$
DECLARE
    mask CONSTANT bigint := 4294967295;
    m CONSTANT bigint := 1540483477;
    ends CONSTANT integer := length(data) / 4 * 4;
    h bigint := 2538058380 # length(data);
    k bigint;
BEGIN
    FOR i IN 0 .. ends - 1 BY 4 LOOP
        k := get_byte(data, i) + get_byte(data, i + 1) * 256 + get_byte(data, i + 2) * 65536
            + get_byte(data, i + 3) * 16777216::bigint;
        k := k * m & mask;
        k := (k # (k >> 24)) * m & mask;
        h := (h * m & mask) # k;
    END LOOP;
    IF ends < length(data) THEN
        FOR i IN ends .. length(data) - 1 LOOP
            h := h # (get_byte(data, i)::bigint << (8 * (i - ends)));
        END LOOP;
        h := h * m & mask;
    END IF;
    h := (h # (h >> 13)) * m & mask;
    RETURN h # (h >> 15);
END $$;

-- Notify the readers of a partition when this transaction commits.
--
-- Transactions that notify commit one after another, each with its own wait for the disk. So of those that do it
-- at the same time only one does. The payload tells readers to look again some milliseconds later, for the others.
CREATE OR REPLACE FUNCTION notify_at_commit(partition_id integer) RETURNS void
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off AS $$
DECLARE
    flag CONSTANT text := 'tidelog.notified_' || partition_id;
BEGIN
    IF current_setting(flag, true) IS DISTINCT FROM 'yes'
        AND pg_try_advisory_xact_lock(1910374400 + partition_id, (now_ms() / 20 % 2147483648)::integer)
    THEN
        PERFORM set_config(flag, 'yes', true), pg_notify('tidelog_log_' || partition_id, 'again');
    END IF;
END $$;

-- The schema of the projection. A database with only an outbox has nothing else in it.
CREATE SCHEMA IF NOT EXISTS tidelog;

-- JSON with another character in place of NUL, which makes every operator and the cast to jsonb fail. Only for checks.
CREATE OR REPLACE FUNCTION without_nul(value json) RETURNS json LANGUAGE sql IMMUTABLE AS
$$ SELECT pg_catalog.replace(value::text, E'\\u0000', E'\\u0001')::json $$;

-- The declarations of a wire name, by application, or NULL. If the database has no tables, or may have those of another
-- installation, they come from the copy that projectors keep.
CREATE OR REPLACE FUNCTION declarations_of(wire_name text, prefix text) RETURNS json
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET jit = off AS $$
DECLARE
    names CONSTANT text[] := ARRAY(SELECT t.name FROM topics t WHERE t.name LIKE '%.commands');
    only_name CONSTANT text := CASE WHEN cardinality(names) = 1 THEN names[1] END;
BEGIN
    IF only_name IS NOT NULL AND has_table_privilege(to_regclass('tidelog.job_types'), 'SELECT') THEN
        RETURN (
            SELECT json_object_agg(t.application, t.declaration) FROM (
                SELECT DISTINCT ON (t.application) t.application, t.declaration FROM tidelog.job_types t
                WHERE t.wire_name = declarations_of.wire_name ORDER BY t.application, t.partition DESC
            ) t
        );
    END IF;
    RETURN (
        SELECT json_object_agg(c.application, c.declaration) FROM copied_job_types c
        WHERE c.topic = coalesce(prefix || '.commands', only_name) AND c.wire_name = declarations_of.wire_name
    );
END $$;

-- Enqueue a job when this transaction commits. Returns the job's id, or NULL if its type declares the key.
-- The engine applies all declared options. What it needs for that travels in a header, which the last release ignores.
--
-- Python's outbox applies declarations itself. It says so in the setting `tidelog.outbox`, since the function of the
-- last release would refuse a parameter. That JSON has the record's `headers`, and perhaps what the outbox `asks` for.
-- If a declaration contains that object, nothing is enqueued, and the result is that of `declarations_of`. Without
-- `headers`, the outbox only asks, and always gets that result.
--
-- For a new field of jobs, add a parameter at the end of the list, its check, and its place in the command. If its
-- type has no fixed size, also add it to the first `octet_length`.
CREATE OR REPLACE FUNCTION tidelog.enqueue(
    wire_name text,
    payload json DEFAULT 'null',
    queue text DEFAULT NULL,
    key text DEFAULT NULL,
    due_time timestamptz DEFAULT NULL,
    parents text[] DEFAULT '{}',
    mode text DEFAULT 'OnSuccess',
    tags json DEFAULT '[]',
    max_attempts integer DEFAULT NULL,
    delays double precision[] DEFAULT NULL,
    trace_context text DEFAULT NULL,
    workflow_id text DEFAULT NULL,
    actor text DEFAULT NULL,
    command_id text DEFAULT NULL,
    prefix text DEFAULT NULL,
    priority integer DEFAULT NULL,
    concurrency_key text DEFAULT NULL,
    unique_key text DEFAULT NULL,
    on_conflict text DEFAULT 'Reject',
    signal json DEFAULT NULL,
    max_expiries integer DEFAULT NULL,
    batch boolean DEFAULT false,
    member_of text DEFAULT NULL,
    order_key text DEFAULT NULL,
    expires_in double precision DEFAULT NULL,
    deadline timestamptz DEFAULT NULL,
    cancel_at_deadline boolean DEFAULT false,
    continue_on_failure boolean DEFAULT NULL,
    debounce json DEFAULT NULL,
    without text[] DEFAULT '{}'
) RETURNS text LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET jit = off AS $$
#variable_conflict use_column
DECLARE
    -- A UUIDv7: the time, and the random part of a UUIDv4.
    random_id CONSTANT text :=
        lpad(to_hex(now_ms()), 12, '0') || '7' || substr(replace(gen_random_uuid()::text, '-', ''), 14);
    named_queue CONSTANT text := enqueue.queue;
    outbox CONSTANT jsonb := nullif(current_setting('tidelog.outbox', true), '')::jsonb;
    headers text := outbox ->> 'headers';
    declarations json;
    comparable jsonb;
    candidates jsonb[];
    declared jsonb;
    provisional text[];
    job_id text;
    body text := coalesce(payload::text, 'null');
    max_bytes CONSTANT integer := 1000000;     -- MAX_RECORD_BYTES
    bytes bigint;
    command bytea;
    problem text;
    prefixes text[];
    topic integer;
    target integer;
BEGIN
    -- First, because the other checks take time for each byte, and their messages quote values.
    bytes := octet_length(concat(
        wire_name, enqueue.queue, enqueue.key, parents, mode, tags, delays, trace_context, workflow_id, actor,
        command_id, enqueue.prefix, concurrency_key, unique_key, on_conflict, signal, member_of, order_key, debounce,
        without
    ));
    IF bytes > max_bytes THEN
        problem := format('its arguments have %s bytes; at most %s are allowed', bytes, max_bytes);
    ELSIF octet_length(body) > 4 * max_bytes THEN
        problem := format('payload has %s bytes; at most 65536 are allowed, as compact JSON', octet_length(body));
    ELSIF octet_length(body) > 65536 THEN
        -- The limit does not count spaces between the values, nor how characters are escaped.
        body := regexp_replace(body, '("(?:[^"\\]|\\.)*")|\s+', '\1', 'g');
        IF octet_length(body) > 65536 AND
            octet_length(regexp_replace(body::jsonb::text, '("(?:[^"\\]|\\.)*")|\s+', '\1', 'g')) > 65536
        THEN
            problem := format('payload has %s bytes as compact JSON; at most 65536 are allowed', octet_length(body));
        END IF;
    END IF;
    IF outbox IS NULL OR outbox ? 'asks' THEN
        declarations := declarations_of(enqueue.wire_name, enqueue.prefix);
        comparable := without_nul(declarations)::jsonb;
    END IF;
    IF outbox IS NOT NULL THEN
        PERFORM set_config('tidelog.outbox', '', true);
        IF headers IS NULL OR EXISTS (SELECT FROM jsonb_each(comparable) d WHERE d.value @> (outbox -> 'asks')) THEN
            RETURN declarations::text;
        END IF;
    ELSIF problem IS NULL AND (  -- up to release 0.12.0, Python's outbox is known only by the id that it draws
        command_id ~ '^[0-9a-f]{12}7[0-9a-f]{19}$' AND num_nulls(named_queue, enqueue.key) = 0
    ) IS NOT TRUE THEN
        -- As `declaration_for` in Python.
        SELECT coalesce(
            array_agg(DISTINCT d.value) FILTER (WHERE d.value ->> 'queue' = named_queue), array_agg(DISTINCT d.value)
        ) INTO candidates FROM jsonb_each(comparable) d;
        declared := candidates[1];
        IF named_queue IS NULL AND declared IS NULL THEN
            provisional := '{queue}';
        END IF;
        IF enqueue.key IS NULL AND ('key' = ANY(without)) IS NOT TRUE AND (declared IS NULL OR declared ? 'key') THEN
            provisional := provisional || '{key}'::text[];
        END IF;
        -- One `random_id` in a million has the checksum by which an engine knows the commands of old Python clients.
        IF command_id IS NULL OR provisional IS NOT NULL OR cardinality(without) > 0 THEN
            headers := json_build_array(json_build_array('new-fields-13', json_strip_nulls(
                json_build_object('complete', false, 'provisional', provisional, 'without', nullif(without, '{}'))
            )::text));
        END IF;
    END IF;
    enqueue.queue := coalesce(named_queue, declared ->> 'queue', 'default');
    job_id := enqueue.queue || '/' || coalesce(enqueue.key, random_id);
    problem := CASE
        WHEN problem IS NOT NULL THEN problem
        WHEN cardinality(candidates) > 1 THEN
            format('wire_name %L is declared differently by several applications. Name a queue that only one of them has', wire_name)
        WHEN declared @> '{"encrypted": true}' AND body !~ '^\s*\{.*"\$(encrypted|large)"\s*:'
            AND (declared ? 'data_key' OR body !~ '^\s*(null|\{\s*\})\s*$')
        THEN format('the job type %L is encrypted, and SQL has no keys. Use tidelog.outbox.enqueue in Python', wire_name)
        WHEN NOT without <@ '{key,unique_key,concurrency_key,order_key,debounce,data_key,tags,priority,continue_on_failure}'
            OR cardinality(without) > 9
        THEN format('without is %L; it must name declared options, such as {key,debounce}', without)
        WHEN coalesce(wire_name, '') = '' THEN 'wire_name is missing'
        WHEN length(wire_name) > 128 THEN
            format('wire_name has %s characters; at most 128 are allowed', length(wire_name))
        WHEN enqueue.queue !~ '^[A-Za-z0-9._-]{1,100}$' THEN
            format('queue is %L; it must be 1 to 100 characters of A-Z a-z 0-9 . _ -', enqueue.queue)
        WHEN enqueue.key !~ '^[A-Za-z0-9._:@+=-]{1,100}$' THEN
            format('key is %L; it must be 1 to 100 characters of A-Z a-z 0-9 . _ : @ + = -', enqueue.key)
        WHEN due_time NOT BETWEEN '0001-01-01Z' AND '9999-12-31 23:59:59.999999Z' THEN
            format('due_time is %s; it must be in the years 1 to 9999', due_time)
        WHEN EXISTS (
            SELECT FROM unnest(parents) parent
            WHERE coalesce(parent, '') !~ '^[A-Za-z0-9._-]{1,100}/[A-Za-z0-9._:@+=-]{1,255}$'
        ) THEN format('parents is %L; it must have job ids such as billing/invoice-42', parents)
        WHEN (SELECT count(DISTINCT parent) FROM unnest(parents) parent) > 16 THEN
            'there are more than 16 parents'
        WHEN coalesce(mode, '') NOT IN ('OnSuccess', 'OnAnyTerminal', 'OnFailure') THEN
            format('mode is %L; it must be OnSuccess, OnAnyTerminal or OnFailure', mode)
        WHEN json_typeof(tags) <> 'array' THEN 'tags must be a JSON array: ["urgent", {"customer": "42"}]'
        WHEN EXISTS (
            SELECT FROM json_array_elements(without_nul(tags)) tag
            WHERE CASE json_typeof(tag)
                WHEN 'string' THEN length(tag #>> '{}') NOT BETWEEN 1 AND 200
                WHEN 'object' THEN (
                    SELECT count(*) <> 1 OR bool_or(
                        length(pair.key) NOT BETWEEN 1 AND 200 OR json_typeof(pair.value) <> 'string'
                        OR length(pair.value #>> '{}') NOT BETWEEN 1 AND 200
                    ) FROM json_each(tag) pair
                )
                ELSE true
            END
        ) THEN 'each tag must be a string or an object with one pair of strings, of 1 to 200 characters'
        WHEN (
            SELECT count(DISTINCT tag::jsonb) - least(count(tag -> 'tidelog.started-for'), 1)
            FROM json_array_elements(without_nul(tags)) tag
        ) > 32 THEN
            'there are more than 32 tags'
        WHEN max_attempts NOT BETWEEN 1 AND 1000 THEN
            format('max_attempts is %s; it must be 1 to 1000', max_attempts)
        WHEN cardinality(delays) NOT BETWEEN 1 AND 20
            OR EXISTS (SELECT FROM unnest(delays) delay WHERE coalesce(delay, -1) NOT BETWEEN 0 AND 1e9)
        THEN format('delays is %L; it must have 1 to 20 numbers of seconds', delays)
        WHEN length(trace_context) > 450 THEN 'trace_context has more than 450 characters'
        WHEN length(workflow_id) > 200 THEN 'workflow_id has more than 200 characters'
        WHEN length(actor) > 200 THEN 'actor has more than 200 characters'
        WHEN length(command_id) > 100 OR command_id ~ '[\u0001-\u001f\u007f-\u009f]' THEN
            'command_id must have at most 100 characters, without control characters'
        WHEN priority NOT BETWEEN 0 AND 4 THEN format('priority is %s; it must be 0 to 4', priority)
        WHEN coalesce(on_conflict, '') NOT IN ('Reject', 'Replace', 'ReplaceHalfDone') THEN
            format('on_conflict is %L; it must be Reject, Replace or ReplaceHalfDone', on_conflict)
        WHEN json_typeof(signal) <> 'object' OR EXISTS (
            SELECT FROM json_each(CASE WHEN json_typeof(signal) = 'object' THEN signal END) field
            WHERE CASE field.key
                WHEN 'key' THEN json_typeof(field.value) NOT IN ('string', 'null')
                WHEN 'timeout_seconds' THEN CASE json_typeof(field.value)
                    WHEN 'number' THEN
                        (field.value #>> '{}')::numeric <= 0 OR (field.value #>> '{}')::numeric > 1e9
                    ELSE json_typeof(field.value) <> 'null'
                END
                ELSE true
            END
        ) THEN 'signal must be an object such as {"key": "paid-42", "timeout_seconds": 3600}'
        WHEN EXISTS (
            SELECT FROM unnest(ARRAY[concurrency_key, unique_key, signal ->> 'key']) given
            WHERE length(given) NOT BETWEEN 1 AND 255 OR given ~ '[\u0001-\u001f\u007f-\u009f]'
        ) THEN
            'concurrency_key, unique_key and the key of a signal must have 1 to 255 characters, '
            'without control characters'
        WHEN max_expiries NOT BETWEEN 0 AND 1000 THEN
            format('max_expiries is %s; it must be 0 to 1000', max_expiries)
        WHEN batch AND (parents <> '{}' OR signal IS NOT NULL) THEN
            'a batch waits only for its members, so it cannot have parents or a signal'
        WHEN member_of !~ '^[A-Za-z0-9._-]{1,100}/[A-Za-z0-9._:@+=-]{1,255}$'
            OR split_part(member_of, '/', 1) <> enqueue.queue OR member_of = ANY(parents) OR member_of = job_id
        THEN format('member_of is %L; it must be another job in the queue %s, and no parent', member_of, enqueue.queue)
        WHEN member_of IS NOT NULL AND on_conflict <> 'Reject' THEN
            'member_of cannot be combined with on_conflict ' || on_conflict
        WHEN length(order_key) NOT BETWEEN 1 AND 255 OR order_key ~ '[\u0001-\u001f\u007f-\u009f]' THEN
            'order_key must have 1 to 255 characters, without control characters'
        WHEN order_key IS NOT NULL AND (parents <> '{}' OR batch OR signal IS NOT NULL OR on_conflict <> 'Reject') THEN
            'order_key cannot be combined with parents, batch, a signal or on_conflict Replace or ReplaceHalfDone'
        WHEN NOT (expires_in > 0 AND expires_in <= 1e9) THEN
            format('expires_in is %s; it must be more than 0 and at most 1000000000 seconds', expires_in)
        WHEN deadline NOT BETWEEN '0001-01-01Z' AND '9999-12-31 23:59:59.999999Z' THEN
            format('deadline is %s; it must be in the years 1 to 9999', deadline)
        WHEN expires_in IS NOT NULL AND deadline IS NOT NULL THEN 'expires_in cannot be combined with a deadline'
        WHEN debounce IS NULL THEN NULL
        WHEN CASE WHEN json_typeof(debounce) = 'object' THEN
            debounce::jsonb - '{key,quiet_seconds,at_most_seconds}'::text[] = '{}' AND jsonb_path_match(
                debounce::jsonb,
                '$.key.type() == "string" && 0 <= $.quiet_seconds && $.quiet_seconds <= $.at_most_seconds'
                ' && $.at_most_seconds <= 1e9 && $.quiet_seconds.type() == "number" && $.at_most_seconds.type() == "number"'
            )
        END IS NOT TRUE THEN
            'debounce must be an object such as {"key": "42", "quiet_seconds": 15, "at_most_seconds": 900}'
        WHEN length(debounce ->> 'key') NOT BETWEEN 1 AND 254 - length(wire_name)
            OR debounce ->> 'key' ~ '[\u0001-\u001f\u007f-\u009f]'
        THEN format('the key of the debounce must have 1 to %s characters, without control characters', 254 - length(wire_name))
        WHEN num_nonnulls(unique_key, order_key, due_time, signal, member_of) > 0 OR parents <> '{}' OR batch
            OR on_conflict <> 'Reject'
        THEN 'debounce cannot be combined with unique_key, on_conflict, order_key, due_time, parents, signal, batch or member_of'
    END;
    IF problem IS NOT NULL THEN
        RAISE EXCEPTION 'the job cannot be enqueued: %', problem USING ERRCODE = 'invalid_parameter_value';
    END IF;

    SELECT array_agg(left(t.name, -9) ORDER BY t.name), min(t.id) INTO prefixes, topic FROM topics t
    WHERE t.name LIKE '%.commands' AND t.name = coalesce(enqueue.prefix || '.commands', t.name);
    IF prefixes IS NULL THEN
        RAISE EXCEPTION 'the job cannot be enqueued: this database has no topic for it'
            USING ERRCODE = 'object_not_in_prerequisite_state', HINT = 'Run `tidelog outbox init DSN`.';
    ELSIF cardinality(prefixes) > 1 THEN
        RAISE EXCEPTION 'the job cannot be enqueued: this database has topics with the prefixes %',
            array_to_string(prefixes, ', ')
            USING ERRCODE = 'invalid_parameter_value', HINT = format('Pass one of them: prefix => %L', prefixes[1]);
    END IF;
    SELECT p.id INTO target FROM partitions p
    WHERE p.topic_id = topic AND p.partition = (murmur2(convert_to(enqueue.queue, 'UTF8')) & 2147483647)
        % (SELECT count(*) FROM partitions q WHERE q.topic_id = topic);

    -- The command may wait for long: for the commit, in an outbox, or for an engine.
    IF expires_in IS NOT NULL AND due_time IS NULL AND debounce IS NULL THEN
        deadline := clock_timestamp() + expires_in * interval '1 second';
        expires_in := NULL;
    END IF;
    command := convert_to(
        concat(
            '{"type":"enqueue","command_id":', to_json(coalesce(command_id, random_id)),
            ',"job_id":', to_json(job_id), ',"wire_name":', to_json(wire_name), ',"payload":', body,
            ',"due_time":"' || to_char(due_time AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') || '"',
            ',"parents":' || to_json(nullif(parents, '{}')), ',"mode":' || to_json(nullif(mode, 'OnSuccess')),
            ',"tags":' || nullif(tags::text, '[]'),
            CASE WHEN num_nonnulls(max_attempts, delays, max_expiries) > 0 THEN
                concat(
                    ',"retry":{"max_attempts":', coalesce(max_attempts, 10), ',"delays":' || to_json(delays),
                    ',"max_expiries":' || max_expiries, '}'
                )
            END,
            ',"trace_context":' || to_json(trace_context), ',"workflow_id":' || to_json(workflow_id),
            ',"actor":' || to_json(actor), ',"priority":' || priority,
            ',"concurrency_key":' || to_json(concurrency_key), ',"unique_key":' || to_json(unique_key),
            ',"on_conflict":' || to_json(nullif(on_conflict, 'Reject')), ',"signal":' || signal,
            CASE WHEN batch THEN ',"batch":true' END, ',"member_of":' || to_json(member_of),
            ',"order_key":' || to_json(order_key), ',"expires_in":' || to_json(expires_in),
            CASE WHEN cancel_at_deadline THEN ',"cancel_at_deadline":true' END,
            ',"continue_on_failure":' || to_json(continue_on_failure), ',"debounce":' || debounce,
            ',"deadline":"' || to_char(deadline AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') || '"', '}'
        ), 'UTF8');
    bytes := octet_length(command) + octet_length(concat(enqueue.queue, headers));
    IF bytes > max_bytes THEN
        RAISE EXCEPTION 'the job cannot be enqueued: its command has % bytes; at most % are allowed', bytes, max_bytes
            USING ERRCODE = 'invalid_parameter_value';
    END IF;

    PERFORM append(
        NULL, NULL, ARRAY[target], ARRAY[false], ARRAY[convert_to(enqueue.queue, 'UTF8')], ARRAY[command],
        ARRAY[convert_to(headers, 'UTF8')]
    );
    PERFORM notify_at_commit(target);
    RETURN CASE WHEN declared IS NULL OR provisional IS NULL THEN job_id END;
END $$;

-- Dashboards may read the schema, but only roles that were granted it may enqueue. The function of an earlier release
-- may have fewer parameters. It must go, since a call would fit both. `attachments.py` moves its grants to this one.
DO $$
DECLARE
    functions CONSTANT regprocedure[] := ARRAY(
        SELECT p.oid FROM pg_proc p
        WHERE p.pronamespace = 'tidelog'::regnamespace AND p.proname = 'enqueue'
            AND p.proargnames[1:4] = '{wire_name,payload,queue,key}'  -- any other is a user's
        ORDER BY p.pronargs DESC
    );
BEGIN
    EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', functions[1]);
    IF functions[2] IS NOT NULL THEN
        EXECUTE format('DROP FUNCTION %s', functions[2]);
    END IF;
END $$;

-- As `read_stored`, for an outbox. It has only single rows, because the cleaner leaves it out.
CREATE OR REPLACE FUNCTION read(partition_ids integer[], offsets bigint[], max_records integer, max_bytes bigint)
RETURNS TABLE (partition_id integer, "offset" bigint, key bytea, value bytea, headers bytea)
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET jit = off AS $$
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

-- The oldest records of an outbox. The caller forwards them and calls `delete_forwarded` in the same transaction.
-- Returns nothing if another process is forwarding.
CREATE OR REPLACE FUNCTION read_outbox(commands text, max_records integer, max_bytes bigint)
RETURNS TABLE (partition_id integer, "offset" bigint, key bytea, value bytea)
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off AS $$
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
    -- If the caller's host dies, the server notices the lost connection only much later.
    PERFORM set_config('idle_in_transaction_session_timeout', '25s', true);
    SELECT array_agg(b.partition_id), array_agg(b.start_offset) INTO ids, starts FROM publish(ids, 20000) b;
    RETURN QUERY SELECT r.partition_id, r."offset", r.key, r.value FROM read(ids, starts, max_records, max_bytes) r;
END $$;

-- Delete the records of some partitions before these offsets. `publish` gave the offsets in this transaction.
CREATE OR REPLACE FUNCTION delete_forwarded(partition_ids integer[], next_offsets bigint[]) RETURNS void
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    forwarded record;
    p progress;
    span spans;
    low bigint;
BEGIN
    FOR forwarded IN SELECT * FROM unnest(partition_ids, next_offsets) f (id, next_offset) ORDER BY f.id LOOP
        SELECT * INTO p FROM progress b WHERE b.partition_id = forwarded.id ORDER BY b.version DESC LIMIT 1;
        CONTINUE WHEN forwarded.next_offset <= p.start_offset;
        -- Every search has a lower bound. Otherwise it would pass all dead rows that an old snapshot keeps.
        low := coalesce((
            SELECT s.start_offset FROM spans s WHERE s.partition_id = p.partition_id AND s.start_offset < p.start_offset
            ORDER BY s.start_offset DESC LIMIT 1
        ), p.start_offset);
        FOR span IN
            SELECT * FROM spans s
            WHERE s.partition_id = p.partition_id AND s.start_offset >= low AND s.start_offset < forwarded.next_offset
        LOOP
            DELETE FROM records r WHERE r.partition_id = p.partition_id
                AND r.id >= span.first_id + greatest(0, p.start_offset - span.start_offset)
                AND r.id < span.first_id + least(span.end_offset, forwarded.next_offset) - span.start_offset;
        END LOOP;
        CONTINUE WHEN NOT lock_progress(p);  -- the next call does the rest
        -- The span of the last deleted record stays. It is the next call's lower bound, and it may be the newest one.
        DELETE FROM spans s WHERE s.partition_id = p.partition_id AND s.start_offset >= low
            AND s.start_offset < forwarded.next_offset AND s.end_offset < forwarded.next_offset;
        p.start_offset := forwarded.next_offset;
        PERFORM save_progress(p);
    END LOOP;
END $$;

-- ======== 6. Topics and their sequences =============================================================================

CREATE OR REPLACE FUNCTION create_topic(name text, partitions integer, cleanup text, retention_ms bigint)
RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off AS $$
DECLARE
    new_topic integer;
    new_partition integer;
    -- Selects one of the tables of `records`.
    range_start CONSTANT integer := CASE
        WHEN cleanup = 'compact' THEN 1000000
        WHEN retention_ms IS NULL THEN 0
        WHEN retention_ms >= 86400000 THEN 2000000
        ELSE 3000000
    END;
BEGIN
    INSERT INTO topics (name, cleanup, retention_ms) VALUES (name, cleanup, retention_ms) RETURNING id INTO new_topic;
    FOR number IN 0 .. partitions - 1 LOOP
        INSERT INTO partitions (id, topic_id, partition) OVERRIDING SYSTEM VALUE
        VALUES (range_start + nextval('partitions_id_seq'), new_topic, number) RETURNING id INTO new_partition;
        INSERT INTO progress (partition_id, start_offset, compacted_to, merged_to) VALUES (new_partition, 0, 0, 0);
        EXECUTE format('CREATE SEQUENCE %I', 'record_ids_' || new_partition);
    END LOOP;
END $$;

-- `tidelog move-log` puts this trigger on a log that has moved. Its argument is the error message.
CREATE OR REPLACE FUNCTION refuse_unless_forwarded() RETURNS trigger
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off AS $$
BEGIN
    IF EXISTS (
        SELECT FROM forwarded f WHERE f.partition_id = NEW.partition_id AND f.accepts_until < clock_timestamp()
    ) THEN
        RAISE EXCEPTION USING ERRCODE = 'TL001', MESSAGE = TG_ARGV[0];
    END IF;
    RETURN NEW;
END $$;

-- Sequences can be behind their rows, as after a move by logical replication, which copies no sequences. `publish`
-- never looks at ids that it has passed, so a record with such an id would be committed and never read. An application
-- may enqueue on the new server before any process of Tidelog connects. So each append checks.

-- Move each sequence of the log past the ids that are in use.
CREATE OR REPLACE FUNCTION repair_sequences() RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET jit = off AS $$
DECLARE
    item record;
BEGIN
    -- With the lock, nobody sets a sequence back that another caller has repaired and used.
    PERFORM pg_advisory_xact_lock(1910374411, 0);
    FOR item IN
        SELECT ('record_ids_' || p.id)::regclass AS ids, greatest(
            (SELECT s.next_id - 1 FROM spans s WHERE s.partition_id = p.id ORDER BY s.start_offset DESC LIMIT 1),
            (SELECT r.id FROM records r WHERE r.partition_id = p.id ORDER BY r.id DESC LIMIT 1),
            (SELECT b.id FROM blocks b WHERE b.partition_id = p.id ORDER BY b.id DESC LIMIT 1)
        ) AS used FROM partitions p
        UNION ALL SELECT 'topics_id_seq', max(id) FROM topics
        UNION ALL SELECT 'partitions_id_seq', max(id % 1000000) FROM partitions  -- see `create_topic`
        UNION ALL SELECT 'groups_id_seq', max(id) FROM groups
        UNION ALL SELECT 'progress_version_seq', max(version) FROM progress
        UNION ALL SELECT 'group_offsets_version_seq', max(version) FROM group_offsets
    LOOP
        IF item.used > coalesce(pg_sequence_last_value(item.ids), 0) THEN
            PERFORM setval(item.ids, item.used);
            RAISE LOG 'Tidelog moved the sequence % to %, because it was behind its rows', item.ids, item.used;
        END IF;
    END LOOP;
    -- The caller's transaction may be long. A rollback of this block releases the lock, and keeps the sequences.
    RAISE SQLSTATE 'TL010';
EXCEPTION WHEN SQLSTATE 'TL010' THEN
    RETURN;
END $$;

-- Whether the sequence of a partition is behind its rows.
CREATE OR REPLACE FUNCTION is_behind(partition_id integer) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET jit = off SET enable_seqscan = off SET enable_bitmapscan = off
SET enable_sort = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    ids CONSTANT regclass := 'record_ids_' || partition_id;
    used bigint;
BEGIN
    SELECT s.next_id - 1 INTO used FROM spans s WHERE s.partition_id = $1 ORDER BY s.start_offset DESC LIMIT 1;
    -- Records without an offset. Serializable transactions that read them would conflict with each other's appends.
    IF current_setting('transaction_isolation') <> 'serializable' OR pg_sequence_last_value(ids) IS NULL THEN
        used := coalesce((
            SELECT r.id FROM stored r
            WHERE r.partition_id = $1 AND r.id > coalesce(used, 0) ORDER BY r.id DESC LIMIT 1
        ), used);
    END IF;
    RETURN coalesce(used, 0) > coalesce(pg_sequence_last_value(ids), 0);
END $$;

-- Repair the sequences if one of these partitions needs it. Returns whether it did.
--
-- Reading the rows takes almost half as long as an append. So a connection does it only before its first id of a
-- partition, and if the sequence has gone back since its last one.
CREATE OR REPLACE FUNCTION check_ids(partition_ids integer[]) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    p integer;
    previous integer;
    ids regclass;
BEGIN
    FOREACH p IN ARRAY partition_ids LOOP
        CONTINUE WHEN p = previous;
        previous := p;
        ids := 'tidelog_log.record_ids_' || p::text;
        BEGIN
            CONTINUE WHEN pg_catalog.currval(ids) <= pg_catalog.pg_sequence_last_value(ids);
        EXCEPTION WHEN object_not_in_prerequisite_state THEN  -- it has no last id
        END;
        IF tidelog_log.is_behind(p) THEN
            PERFORM tidelog_log.repair_sequences();
            RETURN true;
        END IF;
    END LOOP;
    RETURN false;
END $$;

CREATE OR REPLACE FUNCTION repair_before_insert() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM tidelog_log.repair_sequences();
    RETURN NULL;
END $$;

DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = 'repair_before_insert'::regproc) THEN
        CREATE TRIGGER repair_sequences BEFORE INSERT ON topics EXECUTE FUNCTION repair_before_insert();
        CREATE TRIGGER repair_sequences BEFORE INSERT ON groups EXECUTE FUNCTION repair_before_insert();
    END IF;
END $$;
