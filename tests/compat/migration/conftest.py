import pytest

from tests.compat.migration.releases import LAST, NoRelease, released


@pytest.fixture(scope="session")
def last(tmp_path_factory):
    """Return the source tree of the last release."""
    try:
        return released(LAST.name, tmp_path_factory.mktemp("release"))
    except NoRelease as error:
        pytest.skip(str(error))
