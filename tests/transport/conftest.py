import pytest

from tests.transport.site import open_site


@pytest.fixture
def site(servers, tmp_path):
    with open_site(servers, tmp_path) as opened:
        yield opened
