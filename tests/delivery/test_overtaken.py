"""A delivery that steps back leaves the inbox row of its unfinished job, which is all that keeps the job alive."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from harness.outcomes.outcome import Completed, Stale
from tests.delivery.checkpointing import in_three_steps, run_until_killed
from tests.delivery.running import DELIVERY, never


def test_job_survives_if_the_run_that_passed_its_checkpoint_is_killed(runner):
    runner.at("checkpoint committed", lambda: run_until_killed(runner, runner.relay()))
    assert runner.run(in_three_steps) == Stale()
    assert runner.read_notes() == ["0", "1"]
    assert runner.run(in_three_steps, runner.relay()) == Completed()
    assert runner.read_notes() == ["0", "1", "2"]


def test_run_that_passed_a_checkpoint_completes_after_the_first_has_stopped(runner):
    has_passed, has_stopped, second = threading.Event(), threading.Event(), []

    def overtake():
        runner.at("checkpoint committed", lambda: (has_passed.set(), has_stopped.wait(120)))
        second.append(pool.submit(runner.run, in_three_steps, runner.relay()))
        assert has_passed.wait(120)

    runner.at("checkpoint committed", overtake)
    with ThreadPoolExecutor(1) as pool:
        first = runner.run(in_three_steps)
        has_stopped.set()
    assert (first, second[0].result(), runner.read_notes()) == (Stale(), Completed(), ["0", "1", "2"])


def test_late_message_leaves_a_row_that_was_written_after_it_found_none(runner, place):
    def enqueue():
        with place.database.begin() as session:
            place.store.inbox.add(session, DELIVERY.arrival)

    runner.at("before duplicate", enqueue)
    assert runner.run(never, replace(DELIVERY, generation=0, dispatches=1)) == Stale()
    assert runner.run(delivery=runner.relay()) == Completed()
