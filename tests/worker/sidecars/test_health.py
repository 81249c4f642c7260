"""The judgement of a sidecar from its pulses and exits."""

import pytest

from harness.worker.sidecars.health import HUNG_AFTER, MEMORY, STARTUP, SidecarHealth


@pytest.fixture
def health():
    made = SidecarHealth(timeout=10)
    made.note_start(0)
    return made


def test_slow_import_is_not_a_failure(health):
    assert not health.is_failing(STARTUP)
    assert health.is_failing(STARTUP + 11)


def test_sidecar_whose_passes_fail_is_failing_but_not_hung(health):
    for now in range(1, 200):
        health.note_pass(now, succeeded=False)
    assert (health.is_failing(200), health.is_hung(200)) == (True, False)
    health.note_pass(201, succeeded=True)
    assert not health.is_failing(201)


def test_silent_sidecar_is_failing_and_then_hung(health):
    health.note_pass(1, succeeded=True)
    assert (health.is_failing(12), health.is_hung(12)) == (True, False)
    assert health.is_hung(12 + HUNG_AFTER)


def test_database_outage_does_not_count(health):
    health.note_pass(1, succeeded=True)
    health.reset_timeout(500)
    assert (health.is_failing(505), health.is_hung(505)) == (False, False)


def test_second_crash_is_a_failure_and_delays_the_restart(health):
    health.note_crash(1)
    assert (health.is_failing(1), health.may_start(1)) == (False, True)
    health.note_start(1)
    health.note_pass(2, succeeded=True)
    health.note_crash(3)
    assert (health.is_failing(3), health.may_start(3), health.may_start(4)) == (True, False, True)


def test_replaced_worker_is_eligible_again_after_a_while(health):
    health.note_pass(1, succeeded=True)
    health.note_stop(20)
    assert (health.is_failing(21), health.is_failing(21 + MEMORY)) == (True, False)
