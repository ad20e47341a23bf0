-- Repairs sequences that are behind their rows, as after a move by logical replication, which copies no sequences.
-- `publish` never looks at ids that it has passed, so a record with such an id would be committed and never read.
-- An application may enqueue on the new server before any process of Tidelog connects. So each append checks.
--
-- `append` and `append_one_and_notify` replace those of 008_functions.sql, which explains them.

-- Move each sequence of the log past the ids that are in use.
CREATE OR REPLACE FUNCTION repair_sequences() RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    item record;
BEGIN
    -- With the lock, nobody sets a sequence back that another caller has repaired and used.
    PERFORM pg_advisory_xact_lock(1910374411, 0);
    FOR item IN
        SELECT ('record_ids_' || p.id)::regclass AS ids, greatest(
            (SELECT s.next_id - 1 FROM spans s WHERE s.partition_id = p.id ORDER BY s.start_offset DESC LIMIT 1),
            (SELECT r.id FROM records r WHERE r.partition_id = p.id ORDER BY r.id DESC LIMIT 1)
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
LANGUAGE plpgsql SET search_path FROM CURRENT SET enable_seqscan = off SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    ids CONSTANT regclass := 'record_ids_' || partition_id;
    used bigint;
BEGIN
    SELECT s.next_id - 1 INTO used FROM spans s WHERE s.partition_id = $1 ORDER BY s.start_offset DESC LIMIT 1;
    -- Records without an offset. Serializable transactions that read them would conflict with each other's appends.
    IF current_setting('transaction_isolation') <> 'serializable' OR pg_sequence_last_value(ids) IS NULL THEN
        used := coalesce((
            SELECT r.id FROM records r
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
CREATE OR REPLACE TRIGGER repair_sequences BEFORE INSERT ON topics EXECUTE FUNCTION repair_before_insert();
CREATE OR REPLACE TRIGGER repair_sequences BEFORE INSERT ON groups EXECUTE FUNCTION repair_before_insert();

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
