"""Load the rows and queued messages that `write_data.py` recorded."""

import json
from contextlib import closing

import psycopg2
import redis


def load(folder, database_url, broker_url):
    """Fill a database that has the release's schema, and make every inbox row due."""
    with closing(psycopg2.connect(database_url)) as connection, redis.Redis.from_url(broker_url) as broker:
        cursor = connection.cursor()
        cursor.execute("SET session_replication_role = replica")
        for record in map(json.loads, (folder / "data.jsonl").read_text().splitlines()):
            match record:
                case {"table": table, "row": row}:
                    columns = ", ".join(f'"{name}"' for name in row)
                    cursor.execute(
                        f"INSERT INTO core.{table} ({columns}) OVERRIDING SYSTEM VALUE "
                        f"SELECT {columns} FROM json_populate_record(NULL::core.{table}, %s)",
                        [json.dumps(row)],
                    )
                case {"sequence": name, "value": value}:
                    cursor.execute("SELECT setval(%s, %s)", [f"core.{name}", value])
                case {"message": message}:
                    broker.rpush("shop", json.dumps(message))
        cursor.execute("UPDATE core.inbox SET available_at = now(), leased_until = NULL")
        connection.commit()
