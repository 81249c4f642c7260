"""A rest of the relay costs no ordering key more than a tenth of its rate."""

import pytest

from harness.relay.key_pace import KeyPace


def _publish(*passes: tuple[float, str]) -> KeyPace:
    """Each pass has its time, and a letter for each of its keys."""
    pace = KeyPace()
    for now, keys in passes:
        pace.note(keys, now)
    return pace


def test_first_jobs_of_keys_allow_no_rest() -> None:
    assert _publish((5.0, "abc")).find_longest_rest() == 0


def test_rest_is_a_tenth_of_the_time_between_the_jobs_of_a_key() -> None:
    assert _publish((5.0, "abc"), (5.4, "abc")).find_longest_rest() == pytest.approx(0.04)


def test_fast_key_limits_the_rest_after_a_pass_of_slow_keys() -> None:
    pace = _publish((5.0, "abc"), (5.38, "f"), (5.39, "f"), (5.395, "abc"))
    assert pace.find_longest_rest() == pytest.approx(0.001)


def test_fast_key_that_has_ended_soon_stops_limiting_the_rest() -> None:
    pace = _publish((5.0, "abc"), (5.1, "f"), (5.11, "f"), (5.41, "abc"))
    assert pace.find_longest_rest() == pytest.approx(0.03)


def test_keys_that_are_too_slow_to_be_remembered_allow_a_rest() -> None:
    pace = _publish((5.0, "abc"), (5.6, "def"), (6.2, "ghi"), (6.8, "abc"))
    assert pace.find_longest_rest() == pytest.approx(0.06)


def test_keys_are_forgotten_while_the_relay_is_idle() -> None:
    assert _publish((5.0, "abc"), (5.4, "abc"), (9.0, "abc")).find_longest_rest() == 0
