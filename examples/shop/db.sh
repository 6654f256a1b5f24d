# Runs PostgreSQL on $PORT. The first start creates ./pgdata, a password and the shop's table.
set -e
for directory in /usr/lib/postgresql/*/bin; do PATH="$PATH:$directory"; done  # Debian and Ubuntu keep initdb there

if [ ! -d pgdata ]; then
    umask 077
    python3 -c 'import secrets; print(secrets.token_hex())' > db-password
    initdb -D pgdata -U shop --pwfile db-password --auth scram-sha-256 --no-sync
    echo "CREATE TABLE products AS SELECT unnest(ARRAY['apples', 'bread', 'cheese']) AS name" |
        postgres --single -D pgdata postgres
fi
exec postgres -D pgdata -h 127.0.0.1 -p "$PORT" -k ''
