"""Define unique jobs in the test's own process, and make them fail."""

import pytest
import tenacity

from harness import Job, Permanent, Policy


@pytest.fixture(params=[True, False], ids=["atomic", "non-atomic"])
def define(request, harness):
    """Return a function that defines a job. Its runs are recorded in `runs`, and `act` is called in each."""

    def define(unique="doc:{doc_id}", act=lambda job, version: None, **options):
        @harness.job(name="index", shared=False, unique=unique, atomic=request.param, **options)
        def index(job: Job, doc_id: int, version: int = 0) -> None:
            runs.append((doc_id, version))
            act(job, version)

        runs = index.runs = []
        return index

    return define


def attempts(count):
    """Return a policy of `count` attempts, a minute apart."""
    return Policy(stop=tenacity.stop_after_attempt(count), wait=tenacity.wait_fixed(60), reason="tests")


def fail(job, version):
    raise ConnectionError


def refuse_first_version(job, version):
    if version == 1:
        raise Permanent
