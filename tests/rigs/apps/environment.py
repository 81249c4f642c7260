"""The environment of a test app that connects by a keyword."""

import os


def take_database_url():
    """Return `HARNESS_DATABASE_URL`, and hide it from the harness. A spawned process can call this again."""
    url = os.environ.pop("HARNESS_DATABASE_URL", None) or os.environ["TAKEN_DATABASE_URL"]
    os.environ["TAKEN_DATABASE_URL"] = url
    return url
