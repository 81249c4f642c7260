"""Random interleavings of sessions leave the same rows in a job as in a plain function, or fail the job."""

import os
import random
from functools import partial

import pytest
from sqlalchemy import NullPool

from harness.core.errors import TransactionRefused
from tests.transaction.emulation.programs import make_program, run_program
from tests.transaction.emulation.shop import make_shop, url  # noqa: F401

PROGRAMS = int(os.environ.get("INTERLEAVINGS", "30"))


@pytest.mark.slow
def test_interleaved_sessions_match_plain_function_or_fail(make_shop):  # noqa: F811
    plain, job = make_shop(poolclass=NullPool), make_shop(poolclass=NullPool)
    rejected = 0
    for seed in range(PROGRAMS):
        program = make_program(random.Random(seed))
        run_program(program, plain)
        expected = plain.take_notes()
        try:
            job.apply(partial(run_program, program))
        except TransactionRefused:
            rejected, expected = rejected + 1, []
        except Exception as error:
            pytest.fail(f"{program}: {error!r}")
        assert job.take_notes() == expected, program
    assert rejected < PROGRAMS / 3
