"""Save the responses and enumerations of the release on the path, given the data that it recorded in a folder."""

import json
import os
import sys
from importlib.util import find_spec
from pathlib import Path

import recorded
import responses
import shop
from sqlalchemy import text

DATABASE, BROKER = os.environ["HARNESS_DATABASE_URL"], os.environ["CELERY_BROKER_URL"]


def describe(folder, run):
    harness = shop.build(DATABASE, BROKER)
    with harness.database.begin() as session:
        session.execute(text("DROP SCHEMA IF EXISTS core CASCADE"))
    harness.migrate()
    recorded.load(folder, DATABASE, BROKER)
    return responses.describe(run(harness))


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    # A usage error may be a command that this release does not have yet.
    commands = {line: found for line, found in describe(folder, responses.run_commands).items() if found != ["code=2"]}
    requests = describe(folder, responses.run_requests) if find_spec("harness.console") else {}
    values = {"commands": commands, "requests": requests, "enums": sorted(responses.list_enums())}
    (folder / "values.json").write_text(json.dumps(values, indent=1) + "\n")
