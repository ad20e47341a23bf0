-- `tidelog.enqueue` leaves the retry policy to the handler unless it gets one, and `expires_in` counts from the call.
-- This replaces the function that 004_enqueue.sql describes.

-- Enqueue a job when this transaction commits. Returns the job's id.
CREATE OR REPLACE FUNCTION tidelog.enqueue(
    wire_name text,
    payload json DEFAULT 'null',
    queue text DEFAULT 'default',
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
    priority integer DEFAULT 2,
    concurrency_key text DEFAULT NULL,
    unique_key text DEFAULT NULL,
    on_conflict text DEFAULT 'Reject',
    signal json DEFAULT NULL,
    max_expiries integer DEFAULT NULL,
    batch boolean DEFAULT false,
    member_of text DEFAULT NULL,
    order_key text DEFAULT NULL,
    expires_in double precision DEFAULT NULL,
    deadline timestamptz DEFAULT NULL
) RETURNS text LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
#variable_conflict use_column
DECLARE
    -- A UUIDv7: the time, and the random part of a UUIDv4.
    random_id CONSTANT text :=
        lpad(to_hex(now_ms()), 12, '0') || '7' || substr(replace(gen_random_uuid()::text, '-', ''), 14);
    job_id CONSTANT text := enqueue.queue || '/' || coalesce(enqueue.key, random_id);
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
        command_id, enqueue.prefix, concurrency_key, unique_key, on_conflict, signal, member_of, order_key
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
    problem := CASE
        WHEN problem IS NOT NULL THEN problem
        WHEN coalesce(wire_name, '') = '' THEN 'wire_name is missing'
        WHEN length(wire_name) > 128 THEN
            format('wire_name has %s characters; at most 128 are allowed', length(wire_name))
        WHEN coalesce(enqueue.queue, '') !~ '^[A-Za-z0-9._-]{1,100}$' THEN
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
            SELECT FROM json_array_elements(tags) tag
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
        ) THEN 'each tag must be a text or an object with one pair of texts, of 1 to 200 characters'
        WHEN (SELECT count(DISTINCT tag::jsonb) FROM json_array_elements(tags) tag) > 32 THEN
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
        WHEN coalesce(priority, -1) NOT BETWEEN 0 AND 4 THEN
            format('priority is %s; it must be 0 to 4', coalesce(priority::text, 'NULL'))
        WHEN coalesce(on_conflict, '') NOT IN ('Reject', 'Replace') THEN
            format('on_conflict is %L; it must be Reject or Replace', on_conflict)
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
        WHEN member_of IS NOT NULL AND on_conflict = 'Replace' THEN
            'member_of cannot be combined with on_conflict Replace'
        WHEN length(order_key) NOT BETWEEN 1 AND 255 OR order_key ~ '[\u0001-\u001f\u007f-\u009f]' THEN
            'order_key must have 1 to 255 characters, without control characters'
        WHEN order_key IS NOT NULL AND (parents <> '{}' OR batch OR signal IS NOT NULL OR on_conflict = 'Replace') THEN
            'order_key cannot be combined with parents, batch, a signal or on_conflict Replace'
        WHEN NOT (expires_in > 0 AND expires_in <= 1e9) THEN
            format('expires_in is %s; it must be more than 0 and at most 1000000000 seconds', expires_in)
        WHEN deadline NOT BETWEEN '0001-01-01Z' AND '9999-12-31 23:59:59.999999Z' THEN
            format('deadline is %s; it must be in the years 1 to 9999', deadline)
        WHEN expires_in IS NOT NULL AND deadline IS NOT NULL THEN 'expires_in cannot be combined with a deadline'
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
    IF expires_in IS NOT NULL AND due_time IS NULL THEN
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
            ',"actor":' || to_json(actor), ',"priority":' || nullif(priority, 2),
            ',"concurrency_key":' || to_json(concurrency_key), ',"unique_key":' || to_json(unique_key),
            ',"on_conflict":' || to_json(nullif(on_conflict, 'Reject')), ',"signal":' || signal,
            CASE WHEN batch THEN ',"batch":true' END, ',"member_of":' || to_json(member_of),
            ',"order_key":' || to_json(order_key), ',"expires_in":' || to_json(expires_in),
            ',"deadline":"' || to_char(deadline AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') || '"', '}'
        ), 'UTF8');
    bytes := octet_length(command) + octet_length(enqueue.queue);
    IF bytes > max_bytes THEN
        RAISE EXCEPTION 'the job cannot be enqueued: its command has % bytes; at most % are allowed', bytes, max_bytes
            USING ERRCODE = 'invalid_parameter_value';
    END IF;

    PERFORM append(
        NULL, NULL, ARRAY[target], ARRAY[false], ARRAY[convert_to(enqueue.queue, 'UTF8')], ARRAY[command],
        ARRAY[NULL::bytea]
    );
    PERFORM notify_at_commit(target);
    RETURN job_id;
END $$;

-- The function of an earlier release has fewer parameters. It must go, since a call would fit both.
-- Dashboards may read the schema, but only roles that were granted it may enqueue.
DO $$
DECLARE
    functions CONSTANT regprocedure[] := ARRAY(
        SELECT p.oid FROM pg_proc p
        WHERE p.pronamespace = 'tidelog'::regnamespace AND p.proname = 'enqueue' ORDER BY p.pronargs DESC
    );
    granted record;
BEGIN
    EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', functions[1]);
    FOR granted IN
        SELECT a.grantee, a.is_grantable FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.oid = functions[2] AND a.grantee <> p.proowner
    LOOP
        EXECUTE format(
            'GRANT EXECUTE ON FUNCTION %s TO %s%s', functions[1],
            CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(granted.grantee)) END,
            CASE WHEN granted.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END
        );
    END LOOP;
    IF functions[2] IS NOT NULL THEN
        EXECUTE format('DROP FUNCTION %s', functions[2]);
    END IF;
END $$;
