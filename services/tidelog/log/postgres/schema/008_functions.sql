-- The functions of the log. To change one, edit it here and give this file the next free number, so that installed
-- databases run it again. Processes of the last release call the old ones during an upgrade: a function with other
-- parameters is a new one beside them.
--
-- `search_path` is part of each function, because callers have their own. Without it, write `pg_catalog.` unless the
-- arguments have the exact types: otherwise another role's function in `public` could be the better match.
--
-- Appends assign to `ignored` instead of using PERFORM, which would start a query for each call.

CREATE OR REPLACE FUNCTION now_ms() RETURNS bigint LANGUAGE sql AS
$$ SELECT (extract(epoch FROM clock_timestamp()) * 1000.0)::bigint $$;

-- Append records. `writer` is the transactional id; NULL appends without a fence.
-- Returns false, and appends nothing, if `epoch` is not the newest one of the writer.
CREATE OR REPLACE FUNCTION append(
    writer text, epoch bigint, partition_ids integer[], are_compacted boolean[],
    keys bytea[], "values" bytea[], headers bytea[]
) RETURNS boolean LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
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

-- Give offsets to committed records with consecutive ids, if they are the next ones of their partition. Returns the
-- payload of the notification: the first offset, the first id and the number of records. With it, readers call
-- `read_newest`. It is empty if they must search, because others may come first, or the records may be too large.
CREATE OR REPLACE FUNCTION publish_newest(partition_id integer, first_id bigint, length integer) RETURNS text
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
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
CREATE OR REPLACE FUNCTION read_newest(partition_id integer, first_offset bigint, length integer)
RETURNS TABLE (key bytea, value bytea, headers bytea) LANGUAGE plpgsql STABLE
SET enable_seqscan = off SET enable_bitmapscan = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    from_id bigint;
BEGIN
    SELECT s.first_id INTO from_id FROM tidelog_log.spans s
    WHERE s.partition_id = $1 AND s.start_offset = first_offset AND s.end_offset = first_offset + length;
    RETURN QUERY SELECT r.key, r.value, r.headers FROM tidelog_log.records r
    WHERE r.partition_id = $1 AND r.id >= from_id AND r.id < from_id + length ORDER BY r.id;
END $$;

-- Append records, and then notify the readers of these partitions, in one round trip. The notification has a
-- transaction of its own, because one that notifies holds a lock of the whole server while it waits for the disk.
--
-- Without `is_durable`, this does not wait for the disk. That is safe for commands. An engine's commit also writes to the
-- disk whatever was committed before it, so the commands that it has decided. And if a crash loses a command that
-- the engine has only read, the crash has fenced that engine, too.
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

-- The same for one record of a topic that is not compacted, without a fence. It takes half of the time. Clients send
-- most commands this way.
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
    ignored := pg_current_xact_id();
    id := pg_catalog.nextval('tidelog_log.record_ids_' || partition_id::text);
    INSERT INTO tidelog_log.records VALUES (partition_id, id, tidelog_log.now_ms(), false, key, value, headers);
    COMMIT;
    IF pg_try_advisory_xact_lock_shared(1910374404, partition_id) THEN
        ignored := set_config('synchronous_commit', 'off', true);
        ignored := pg_notify('tidelog_log_' || partition_id::text, tidelog_log.publish_newest(partition_id, id, 1));
    END IF;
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

-- Give offsets to the committed records that have none, to at most 20,000 in each partition, and return the
-- bounds of the partitions.
CREATE OR REPLACE FUNCTION publish(partition_ids integer[])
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
    found_ids bigint[];
    found_ranges int8multirange;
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
            found_ids := ARRAY(
                SELECT r.id FROM unnest(tail.gaps + tail.old_gaps) gap CROSS JOIN LATERAL (
                    SELECT * FROM records r
                    WHERE r.partition_id = p AND r.id >= lower(gap) AND r.id < upper(gap)
                    OFFSET 0  -- keeps the planner from reading the whole partition instead
                ) r
            ) || ARRAY(
                SELECT r.id FROM records r
                WHERE r.partition_id = p AND r.id >= tail.next_id ORDER BY r.id LIMIT 20000
            );
            EXIT WHEN is_locked OR found_ids = '{}';
            -- There are new records: lock the partition and search again. This is no row lock, because that would
            -- give this transaction its id too early (see below).
            PERFORM pg_advisory_xact_lock(1910374402, p);
            is_locked := true;
        END LOOP;
        IF found_ids <> '{}' THEN
            SELECT range_agg(int8range(id, id + 1)) INTO found_ranges FROM unnest(found_ids) id;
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
        end_offset := tail.end_offset + cardinality(found_ids);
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

-- The next records of several partitions: of the first one as many as there are, then of the next.
CREATE OR REPLACE FUNCTION read(partition_ids integer[], offsets bigint[], max_records integer, max_bytes bigint)
RETURNS TABLE (partition_id integer, "offset" bigint, key bytea, value bytea, headers bytea)
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off SET enable_hashjoin = off
SET enable_mergejoin = off SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_column
BEGIN
    RETURN QUERY
    SELECT partition_id, "offset", key, value, headers FROM (
        SELECT found.*, sum(coalesce(length(key), 0) + coalesce(length(value), 0) + coalesce(length(headers), 0))
            OVER (ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS bytes_before
        FROM (
            SELECT s.partition_id, s.start_offset + r.id - s.first_id AS "offset", r.key, r.value, r.headers
            FROM unnest(partition_ids, offsets) WITH ORDINALITY AS wanted (partition_id, "offset", rank)
            CROSS JOIN LATERAL (
                SELECT * FROM spans s
                WHERE s.partition_id = wanted.partition_id AND s.start_offset >= (
                    SELECT b.start_offset FROM spans b
                    WHERE b.partition_id = wanted.partition_id AND b.start_offset <= wanted."offset"
                    ORDER BY b.start_offset DESC LIMIT 1
                )
                ORDER BY s.start_offset
            ) s
            CROSS JOIN LATERAL (
                SELECT * FROM records r
                WHERE r.partition_id = s.partition_id
                    AND r.id >= s.first_id + greatest(0, wanted."offset" - s.start_offset)
                    AND r.id < s.first_id + s.end_offset - s.start_offset
                ORDER BY r.id
            ) r
            LIMIT max_records
        ) found
    ) sized
    WHERE bytes_before IS NULL OR bytes_before < max_bytes;
END $$;

-- Both in one round trip: first a row with the bounds of each partition, then the records.
CREATE OR REPLACE FUNCTION publish_and_read(
    partition_ids integer[], offsets bigint[], max_records integer, max_bytes bigint
) RETURNS TABLE (partition_id integer, "offset" bigint, end_offset bigint, key bytea, value bytea, headers bytea)
LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
#variable_conflict use_column
DECLARE
    is_behind boolean := false;
BEGIN
    -- Sorted, because `publish` locks them.
    FOR partition_id, "offset", end_offset IN
        SELECT * FROM publish(ARRAY(SELECT id FROM unnest(partition_ids) id ORDER BY id))
    LOOP
        is_behind := is_behind OR offsets[array_position(partition_ids, partition_id)] < end_offset;
        RETURN NEXT;
    END LOOP;
    IF is_behind THEN
        RETURN QUERY SELECT r.partition_id, r."offset", NULL::bigint, r.key, r.value, r.headers
        FROM read(partition_ids, offsets, max_records, max_bytes) r;
    END IF;
END $$;

-- The offset of the first record appended at or after `at` (milliseconds since 1970); the end if there is none.
-- Bisects, because times grow with the offsets, except where a clock was set back.
CREATE OR REPLACE FUNCTION offset_at(partition_id integer, low bigint, high bigint, at bigint) RETURNS bigint
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off AS $$
DECLARE
    middle bigint;
    found record;
BEGIN
    WHILE low < high LOOP
        middle := (low + high) / 2;
        SELECT s.start_offset + r.id - s.first_id AS "offset", r.appended_at INTO found
        FROM spans s, records r
        WHERE s.partition_id = offset_at.partition_id AND s.end_offset > middle AND s.start_offset < high
            AND s.start_offset >= (
                SELECT b.start_offset FROM spans b
                WHERE b.partition_id = offset_at.partition_id AND b.start_offset <= middle
                ORDER BY b.start_offset DESC LIMIT 1
            )
            AND r.partition_id = s.partition_id AND r.id >= s.first_id + greatest(0, middle - s.start_offset)
            AND r.id < s.first_id + s.end_offset - s.start_offset
        ORDER BY s.start_offset, r.id LIMIT 1;
        IF found."offset" IS NULL OR found.appended_at >= at THEN
            high := middle;
        ELSE
            low := found."offset" + 1;
        END IF;
    END LOOP;
    RETURN low;
END $$;

CREATE OR REPLACE FUNCTION create_topic(name text, partitions integer, cleanup text, retention_ms bigint)
RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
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

-- Fences all earlier writers of the id. Waits until their transactions have ended.
-- Epochs are random, because a server that has lost the last one must not give it to another writer.
CREATE OR REPLACE FUNCTION open_writer(transactional_id text) RETURNS bigint
LANGUAGE sql SET search_path FROM CURRENT AS $$
    INSERT INTO writers AS w VALUES (open_writer.transactional_id, hashtextextended(gen_random_uuid()::text, 0), now())
    ON CONFLICT (transactional_id) DO UPDATE SET epoch = excluded.epoch, used_at = excluded.used_at RETURNING epoch
$$;

-- A trigger that only a log that has moved has. Its argument is the message.
CREATE OR REPLACE FUNCTION refuse_unless_forwarded() RETURNS trigger
LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    IF EXISTS (
        SELECT FROM forwarded f WHERE f.partition_id = NEW.partition_id AND f.accepts_until < clock_timestamp()
    ) THEN
        RAISE EXCEPTION USING ERRCODE = 'TL001', MESSAGE = TG_ARGV[0];
    END IF;
    RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION living_members(group_id integer) RETURNS TABLE (member text, partitions integer[])
LANGUAGE sql STABLE SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off AS $$
    SELECT m.member, m.partitions FROM members m
    WHERE m.group_id = living_members.group_id AND m.member IN (
        SELECT h.member FROM heartbeats h
        WHERE h.group_id = living_members.group_id AND h.expires_at > statement_timestamp()
    ) ORDER BY m.member
$$;

-- Say that a member lives for so many seconds more, delete the dead ones, and return the living.
CREATE OR REPLACE FUNCTION heartbeat(group_id integer, sender text, seconds double precision)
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

-- Whether one of these members is the one that cleans for all processes.
CREATE OR REPLACE FUNCTION has_cleaner(members text[]) RETURNS boolean
LANGUAGE sql STABLE SET search_path FROM CURRENT AS $$
    SELECT coalesce((
        SELECT l.member FROM groups g, living_members(g.id) l ORDER BY g.id, l.member LIMIT 1
    ) = ANY (has_cleaner.members), false)
$$;

-- Ignores the partitions that the member does not own. Observers handle an event again if its offset is lost
-- in a crash, so the commit need not wait for the disk.
CREATE OR REPLACE FUNCTION commit_offsets(
    group_id integer, member text, partitions integer[], offsets bigint[], notes text[]
) RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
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

CREATE OR REPLACE FUNCTION committed_offsets(group_id integer)
RETURNS TABLE (partition integer, next_offset bigint, note text)
LANGUAGE sql STABLE SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off AS $$
    SELECT p.partition, o.next_offset, o.note
    FROM groups g JOIN partitions p ON p.topic_id = g.topic_id CROSS JOIN LATERAL (
        SELECT * FROM group_offsets o
        WHERE o.group_id = g.id AND o.partition = p.partition ORDER BY o.version DESC LIMIT 1
    ) o
    WHERE g.id = committed_offsets.group_id
$$;

-- Lock the progress of a partition for a change. Returns false if another process changes it, or has changed it.
CREATE OR REPLACE FUNCTION lock_progress(known progress) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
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
LANGUAGE sql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off AS $$
    INSERT INTO progress (partition_id, start_offset, compacted_to, merged_to)
    VALUES (changed.partition_id, changed.start_offset, changed.compacted_to, changed.merged_to);
    DELETE FROM progress b WHERE b.partition_id = changed.partition_id AND b.version = changed.version;
$$;

-- Delete what retention and compaction no longer keep: a part of one partition. Returns whether there may be
-- more. `now` is in milliseconds since 1970; a compacted partition has its turn after `compact_after` records.
CREATE OR REPLACE FUNCTION clean(now bigint, compact_after bigint) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    slice CONSTANT bigint := 2000;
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
        WHERE t.cleanup = 'compact' OR t.retention_ms IS NOT NULL ORDER BY q.id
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
            to_id := least(from_id + slice, span.first_id + span.end_offset - span.start_offset);
            SELECT coalesce(min(r.id), to_id) INTO to_id FROM records r
            WHERE r.partition_id = p.partition_id AND r.id >= from_id AND r.id < to_id
                AND r.appended_at >= now - topic.retention_ms;
            CONTINUE WHEN to_id = from_id;
            DELETE FROM records r WHERE r.partition_id = p.partition_id AND r.id >= from_id AND r.id < to_id;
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
    DELETE FROM records r WHERE (r.partition_id, r.id) IN (
        SELECT t.partition_id, t.id FROM records t CROSS JOIN LATERAL (
            SELECT * FROM progress b WHERE b.partition_id = t.partition_id ORDER BY b.version DESC LIMIT 1
        ) b
        WHERE t.is_compacted AND t.value IS NULL AND t.appended_at < now - 3600000 AND t.id < b.compacted_to
        LIMIT slice
    );
    RETURN FOUND;
END $$;

-- Join neighbouring spans: `publish` makes one or more for each append. Returns whether there may be more.
CREATE OR REPLACE FUNCTION merge_spans() RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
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
