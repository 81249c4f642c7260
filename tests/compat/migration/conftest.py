import fcntl

import pytest

from tests.compat.migration.releases import EVERY_REVISION, LAST, NoRelease, released


@pytest.fixture(scope="session")
def last(shared_folder):
    """Return the source tree of the last release. All processes of a run share it, and so its bytecode."""
    with (shared_folder / "release.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            return released(LAST.name, shared_folder)
        except NoRelease as error:
            if EVERY_REVISION:
                raise
            pytest.skip(str(error))
