"""Handlers that save a checkpoint after each step."""

import pytest

from tests.delivery.running import DELIVERY, Killed, write


def in_three_steps(session, job):
    for step in range(job.state or 0, 3):
        write(session, step)
        job.checkpoint(step + 1)


def dies_after_one_step(session, job):
    step = job.state or 0
    write(session, step)
    job.checkpoint(step + 1)
    write(session, "lost")
    raise Killed


def run_until_killed(runner, delivery=DELIVERY):
    """Run a job that is killed after its next checkpoint."""
    with pytest.raises(Killed):
        runner.run(dies_after_one_step, delivery)
