"""Load the rows and queued messages that the `write_*.py` scripts recorded."""

import json
import re
from contextlib import closing
from datetime import UTC, datetime

import psycopg2
import redis

TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+[+-]\d\d:\d\d")


def shift(value, age):
    is_time = age and isinstance(value, str) and TIME.fullmatch(value)
    return (datetime.fromisoformat(value) + age).isoformat() if is_time else value


def load(folder, database_url, broker_url):
    """Fill a database that has the release's schema.

    A recording that states its time is moved to the present. In any other, every inbox row becomes due.
    """
    age = None
    with closing(psycopg2.connect(database_url)) as connection, redis.Redis.from_url(broker_url) as broker:
        cursor = connection.cursor()
        cursor.execute("SET session_replication_role = replica")
        for record in map(json.loads, (folder / "data.jsonl").read_text().splitlines()):
            match record:
                case {"recorded_at": time}:
                    age = datetime.now(UTC) - datetime.fromisoformat(time)
                case {"table": table, "row": row}:
                    columns = ", ".join(f'"{name}"' for name in row)
                    cursor.execute(
                        f"INSERT INTO core.{table} ({columns}) OVERRIDING SYSTEM VALUE "
                        f"SELECT {columns} FROM json_populate_record(NULL::core.{table}, %s)",
                        [json.dumps({name: shift(value, age) for name, value in row.items()})],
                    )
                case {"sequence": name, "value": value}:
                    cursor.execute("SELECT setval(%s, %s)", [f"core.{name}", value])
                case {"message": message}:
                    broker.rpush("shop", json.dumps(message))
        if age is None:
            cursor.execute("UPDATE core.inbox SET available_at = now(), leased_until = NULL")
        connection.commit()
