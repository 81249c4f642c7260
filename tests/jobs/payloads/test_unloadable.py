"""A message that a pool process cannot load does not hold up the worker."""

import pytest

from tests.jobs.payloads.unloadable_jobs import MainOnly, define
from tests.rigs.apps.shop import run
from tests.rigs.workers import until


@pytest.mark.xfail(strict=True, reason="The process exits before it accepts the job, and its successor gets the job.")
def test_argument_that_only_the_main_process_can_load_leaves_a_dead_letter(servers, tmp_path):
    with run(define, servers, tmp_path, accept_content=["pickle"]) as shop:
        job_id = shop.take.apply_async([MainOnly()], serializer="pickle").id
        assert until(lambda: shop.state.letter(job_id), 10)
