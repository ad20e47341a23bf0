-- The relations and functions of the schemas in $1, and all that is attached to them. `Attachment` in
-- `attachments.py` describes the columns. Names in the first schema of the search path are not qualified,
-- so two schemas can be compared.
WITH relations AS (
    SELECT * FROM pg_class
    WHERE relnamespace IN (SELECT oid FROM pg_namespace WHERE nspname = ANY ($1))
        AND relkind IN ('r', 'p', 'v', 'i', 'I', 'S')
), functions AS (
    SELECT *, rank() OVER (PARTITION BY pronamespace, proname ORDER BY pronargs DESC) AS place FROM pg_proc
    WHERE pronamespace IN (SELECT oid FROM pg_namespace WHERE nspname = ANY ($1))
), subjects AS (
    SELECT 'pg_class'::regclass AS catalog, c.oid, c.oid::regclass::text AS name,
        CASE lower(relkind) WHEN 'v' THEN 'VIEW' WHEN 'i' THEN 'INDEX' WHEN 's' THEN 'SEQUENCE' ELSE 'TABLE' END AS kind,
        c.oid::regclass::text AS reference, coalesce(i.indrelid, c.oid)::regclass::text AS parent,
        relowner AS owner, relacl AS acl, reltype AS row_type
    FROM relations c LEFT JOIN pg_index i ON i.indexrelid = c.oid
    UNION ALL
    -- An upgrade may replace `enqueue` with a function with more parameters, which takes its place.
    SELECT 'pg_proc', oid, CASE WHEN proname = 'enqueue' AND place = 1 THEN 'enqueue' ELSE oid::regprocedure::text END,
        'ROUTINE', oid::regprocedure::text, proname, proowner, coalesce(proacl, acldefault('f', proowner)), 0
    FROM functions
), columns AS (
    SELECT s.oid, a.*, format('column %s.%I', s.name, attname) AS label, a.attstorage <> t.typstorage AS is_moved
    FROM subjects s JOIN pg_attribute a ON a.attrelid = s.oid JOIN pg_type t ON t.oid = a.atttypid
    WHERE s.kind IN ('TABLE', 'VIEW') AND attnum > 0 AND NOT attisdropped
), attached (catalog, oid, category, description, identity, restore, revoke) AS (
    SELECT catalog, oid, 'subject', CASE kind WHEN 'ROUTINE' THEN 'function' ELSE lower(kind) END || ' ' || name,
        catalog || ' ' || oid, NULL, NULL
    FROM subjects
    UNION ALL
    SELECT catalog, oid, 'owner', format('owner %s of %s', owner::regrole, name), NULL,
        format('ALTER {kind} {name} OWNER TO %s', owner::regrole), NULL
    FROM subjects WHERE kind <> 'INDEX'
    UNION ALL
    SELECT catalog, oid, 'setting', format('grant of %s%s on %s to %s', privilege_type, option, name, role), NULL,
        format('GRANT %s ON %s {name} TO %s%s', privilege_type, class, role, option),
        format('REVOKE %s ON %s {name} FROM %s', privilege_type, class, role)
    FROM subjects, aclexplode(acl), LATERAL (
        SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role,
            CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END AS option, replace(kind, 'VIEW', 'TABLE') AS class
    ) AS words
    WHERE grantee <> owner
    UNION ALL
    SELECT catalog, s.oid, 'setting', format('comment on %s', coalesce(c.label, name)), NULL,
        format(
            'COMMENT ON %s IS %L',
            coalesce('COLUMN {name}.' || quote_ident(c.attname), '{kind} {name}'), d.description
        ), NULL
    FROM subjects s JOIN pg_description d ON (d.classoid, d.objoid) = (catalog, s.oid)
    LEFT JOIN columns c ON (c.oid, c.attnum) = (s.oid, d.objsubid)
    UNION ALL
    SELECT 'pg_class', c.oid, 'setting', format('setting %s of %s', option, c.oid::regclass), c.oid || option,
        format('ALTER {kind} {name} SET (%s = %L)', split_part(option, '=', 1), split_part(option, '=', 2)), NULL
    FROM relations c, LATERAL (
        SELECT unnest(c.reloptions)
        UNION ALL SELECT 'toast.' || unnest(reloptions) FROM pg_class WHERE oid = c.reltoastrelid
    ) AS options (option)
    UNION ALL
    SELECT 'pg_proc', f.oid, 'setting', format('setting %s of %s', clause, s.name), NULL,
        'ALTER {kind} {name} ' || clause, NULL
    FROM functions f JOIN subjects s ON (s.kind, s.oid) = ('ROUTINE', f.oid), LATERAL (
        SELECT CASE WHEN prosecdef THEN 'SECURITY DEFINER' ELSE 'SECURITY INVOKER' END
        UNION ALL
        -- A search path is stored as a list of quoted names.
        SELECT format(CASE key WHEN 'search_path' THEN 'SET %s = %s' ELSE 'SET %s = %L' END, key, value)
        FROM pg_options_to_table(proconfig) AS options (key, value)
        WHERE key !~ '^(enable_|plan_cache_mode)'  -- Tidelog's own, which change with the body
    ) AS clauses (clause)
    UNION ALL
    SELECT 'pg_class', c.oid, category, format(text, c.oid::regclass), c.oid || stays, NULL, NULL
    FROM relations c, LATERAL (VALUES
        (relrowsecurity, 'mode', 'row security of %s', NULL),
        (relforcerowsecurity, 'other', 'forced row security of %s', NULL),
        (relkind IN ('r', 'p') AND relreplident <> 'd', 'other', 'replica identity of %s', 'identity'),
        (reltablespace <> 0, 'other', 'tablespace of %s', 'tablespace'),
        (relkind = 'r' AND relpersistence = 'u', 'mode', 'UNLOGGED on %s', 'unlogged'),
        (EXISTS (SELECT FROM pg_index WHERE indexrelid = c.oid AND indisclustered), 'other', 'clustering on %s', 'cluster')
    ) AS flags (is_set, category, text, stays)
    WHERE is_set
    UNION ALL
    SELECT 'pg_class', c.oid, category, text || label, c.oid || '.' || attnum || stays, NULL, NULL
    FROM columns c LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (c.oid, attnum), LATERAL (VALUES
        (true, 'column', '', NULL),
        (true, 'type', format('type %s of ', format_type(atttypid, atttypmod)), NULL),
        (attacl <> '{}', 'other', 'grants on ', NULL),
        (adbin IS NOT NULL, 'other', pg_get_expr(adbin, adrelid) || ' as default of ', 'default'),
        (
            is_moved OR attstattarget >= 0 OR attoptions IS NOT NULL OR attcompression <> '',
            'other', 'storage settings of ', 'storage'
        )
    ) AS flags (is_set, category, text, stays)
    WHERE is_set
    UNION ALL
    -- Whatever Postgres knows to depend on it: indexes, constraints, triggers, policies, rules, views and more.
    SELECT DISTINCT catalog, s.oid, CASE k.contype WHEN 'p' THEN 'key' ELSE 'other' END,
        CASE WHEN r.rulename = '_RETURN' THEN pg_describe_object('pg_class'::regclass, r.ev_class, 0)
            ELSE pg_describe_object(classid, objid, 0) END,
        CASE WHEN r.rulename = '_RETURN' OR classid::regclass::text NOT IN (
            'pg_policy', 'pg_publication_rel', 'pg_rewrite', 'pg_trigger'
        ) THEN classid || '/' || objid END, NULL, NULL
    FROM subjects s LEFT JOIN pg_type t ON t.oid = row_type,
        LATERAL (VALUES (catalog, s.oid), ('pg_type', t.oid), ('pg_type', t.typarray)) AS used (class, object)
    JOIN pg_depend d ON refclassid = class AND refobjid = object AND deptype IN ('n', 'a')
    LEFT JOIN pg_rewrite r ON (classid, objid) = ('pg_rewrite'::regclass, r.oid)
    LEFT JOIN pg_constraint k ON (classid, objid) = ('pg_constraint'::regclass, k.oid)
    WHERE k.contype IS DISTINCT FROM 'n' AND (classid, objid) <> (catalog, s.oid)
        AND (r.rulename, r.ev_class) IS DISTINCT FROM ('_RETURN'::name, s.oid)
        AND NOT EXISTS (SELECT FROM pg_attrdef a WHERE classid = 'pg_attrdef'::regclass AND (a.oid, adrelid) = (objid, s.oid))
    UNION ALL
    SELECT 'pg_class', c.oid, 'other', format('publication %I of %s', pubname, c.oid::regclass), c.oid || pubname, NULL, NULL
    FROM pg_publication_tables JOIN relations c ON relname = tablename AND relnamespace = to_regnamespace(quote_ident(schemaname))
    UNION ALL
    SELECT catalog, oid, 'other', format('security label of %s on %s', provider, name), NULL, NULL, NULL
    FROM subjects JOIN pg_seclabel ON (classoid, objoid) = (catalog, oid)
)
SELECT s.name, s.kind, s.reference, s.parent, category, description, identity, restore, revoke
FROM attached JOIN subjects s USING (catalog, oid)
-- An owner comes before its grants, and a table before its sequence.
ORDER BY category <> 'owner', kind = 'SEQUENCE', description COLLATE "C"
