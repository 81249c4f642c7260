"""A Django job that catches its soft time limit keeps the steps that it has finished."""

import pytest

from tests.delivery.non_atomic.site import Site, open_site


class SoftLimitSite(Site):
    app = "tests.transaction.django.soft_limit_app"


@pytest.fixture(scope="module", params=["psycopg2", "psycopg"])
def site(request, servers, tmp_path_factory):
    database, log = servers.databases().make(), tmp_path_factory.mktemp("soft_limit") / "log"
    adapter = f"django-{request.param}"
    with open_site(servers.redis_url(), database, log, adapter=adapter, site_class=SoftLimitSite) as started:
        yield started
    servers.databases().drop(database)


@pytest.mark.parametrize("slow", ["silent", "partial"])
def test_finished_blocks_are_committed(site, slow):
    job_id = site.wait(site.send("save_rows", slow=slow, has_blocks=True))
    assert (site.state.fence(job_id), site.notes(job_id)) == ("done", ["0", "1"])


def test_error_without_blocks_names_the_limit_and_the_fix(site):
    job_id = site.wait(site.send("save_rows", slow="silent", has_blocks=False))
    message = site.state.letter(job_id).error_message
    assert "The soft time limit interrupted" in message
    assert "each step in its own `atomic()`" in message
    assert site.notes(job_id) == []
