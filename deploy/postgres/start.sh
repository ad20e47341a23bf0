# Starts the version of Postgres that can open the volume. Since version 18, the official image keeps the data in
# a subfolder of the volume. Earlier versions kept it at the top.
volume=/var/lib/postgresql
if [ -s "$volume/PG_VERSION" ]; then
  read -r major <"$volume/PG_VERSION"
  export PGDATA="$volume" PATH="/usr/lib/postgresql/$major/bin:$PATH"
fi
exec docker-entrypoint.sh "$@"
