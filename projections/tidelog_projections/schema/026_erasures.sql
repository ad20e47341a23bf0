-- The marks that `erase` leaves. A data key that is absent without a mark is lost, not erased. The log does not have
-- the marks, so a rebuild keeps the table: back it up with `data_keys`.
CREATE TABLE erasures (
    name      text COLLATE "C" NOT NULL,          -- the name of the data key
    erased_at timestamptz NOT NULL DEFAULT now(),
    actor     text,
    deleted   boolean NOT NULL,                   -- whether the store had a key to delete
    key_ids   text[],                             -- the ids of the deleted keys. Null if unknown: then the mark covers every absent key with this name
    PRIMARY KEY (name, erased_at)
);
CREATE INDEX erasures_by_time ON erasures (erased_at);
CREATE INDEX erasures_by_target ON erasures (('data_key:' || name));

ALTER TABLE data_keys ADD COLUMN key_id text;  -- the `key` of its envelopes. Null if release 0.3.0 has created it

-- Roles that read data keys or the audit may read the marks, and roles that erase may leave them.
DO $$
DECLARE
    granted record;
BEGIN
    FOR granted IN
        SELECT a.grantee, CASE a.privilege_type WHEN 'DELETE' THEN 'INSERT' ELSE 'SELECT' END AS privilege
        FROM pg_class c, aclexplode(c.relacl) a
        WHERE (c.oid, a.privilege_type) IN (
            ('data_keys'::regclass, 'SELECT'), ('audit'::regclass, 'SELECT'), ('data_keys'::regclass, 'DELETE')
        ) AND NOT (c.oid = 'audit'::regclass AND c.relrowsecurity)  -- its readers may not see all of it
    LOOP
        EXECUTE format(
            'GRANT %s ON erasures TO %s',
            granted.privilege,
            CASE granted.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(granted.grantee)) END
        );
    END LOOP;
END
$$;
