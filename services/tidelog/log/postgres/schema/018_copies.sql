-- What an engine has on its disk, as JSON. It is NULL for members that keep no copies.
ALTER TABLE members ADD COLUMN IF NOT EXISTS copies text;
