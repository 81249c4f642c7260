from uuid import uuid4

import pytest

from tests.jobs.senders.site import open_site


@pytest.fixture(scope="module")
def site(request, servers, tmp_path_factory):
    with open_site(servers, tmp_path_factory.mktemp("shop"), getattr(request, "param", "redis")) as opened:
        yield opened


@pytest.fixture
def order_id():
    return uuid4().hex
