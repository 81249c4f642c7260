"""Concurrent requests on real web servers: no job misses its row."""

import os
from unittest import mock

import pytest

from benchmarks.senders.__main__ import FRAMEWORKS, TABLES, open_shop
from benchmarks.servers import prepared

pytestmark = [pytest.mark.slow, pytest.mark.process]


@pytest.fixture(scope="module")
def stage():
    with mock.patch.dict(os.environ), prepared("redis", fsync="off") as stage:
        stage.sql.rows(TABLES)
        yield stage


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_no_job_misses_its_row(stage, framework):
    with open_shop(stage, framework, "job") as shop:
        assert shop.race(100)[0] == 0
