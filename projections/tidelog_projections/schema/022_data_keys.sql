-- The data keys of encrypted jobs. Clients write it, and `erase` deletes a row. The log does not have these keys, so
-- a rebuild keeps the table: back it up.
CREATE TABLE data_keys (
    name       text COLLATE "C" PRIMARY KEY,
    wrapped    text NOT NULL, -- the key in an envelope, which names the application's key that has encrypted it
    created_at timestamptz NOT NULL DEFAULT now()
);
