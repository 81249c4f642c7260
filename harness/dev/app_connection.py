"""Point an application's own connection (`sessions=` or `database=`) at the embedded PostgreSQL.

The application builds that connection itself, so all that can be done is to set DATABASE_URL and see if it follows.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping

from sqlalchemy import make_url

from harness.app import Harness
from harness.dev.environment import APP_DATABASE, get_harness, locate


def build_url(harness: Harness, embedded: str) -> str:
    """Return the embedded server's URL with the scheme that the application expects in DATABASE_URL."""
    scheme, found, _ = os.environ.get(APP_DATABASE, "").partition("://")
    if not found:
        sessions = harness.adapters.sessions
        scheme = sessions.resolve().bind.engine.url.drivername if sessions else "postgresql"
    return make_url(embedded).set(drivername=scheme).render_as_string(hide_password=False)


def follows(app_name: str, env: Mapping[str, str]) -> bool:
    """Return whether the app uses the DATABASE_URL of `env` when it is imported there. Opens no connection."""
    command = [sys.executable, "-m", __name__, app_name]
    with tempfile.TemporaryFile("w+", errors="replace") as errors:
        result = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=errors)
        if result.returncode:  # otherwise it has only repeated the app's warnings
            errors.seek(0)
            sys.stderr.write(errors.read())
    return result.returncode == 0


if __name__ == "__main__":
    wanted = make_url(os.environ[APP_DATABASE])
    sys.exit(locate(get_harness(sys.argv[1]).database.url) != locate(wanted))
