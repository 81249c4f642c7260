"""The prefetch count follows the duration of the jobs."""

from types import SimpleNamespace

import pytest
from kombu.common import QoS

from harness.features.bundles.prefetch import Prefetch


def receive(durations):
    consumer = SimpleNamespace(
        initial_prefetch_count=8,
        pool=SimpleNamespace(num_processes=2),
        qos=QoS(lambda **_: None, 8),
        app=SimpleNamespace(conf={}),
    )
    prefetch = Prefetch(consumer)
    for seconds in durations:
        for _ in range(320):
            prefetch.note(seconds, 16)
    return consumer.qos.value


@pytest.mark.parametrize("earlier", [0.001, 0.004, 0.01, 1.0])
def test_short_jobs_get_two_full_bundles_for_each_process(earlier):
    assert receive([earlier, 0.001]) == 64


def test_long_jobs_return_to_the_configured_count():
    assert receive([0.001, 1.0]) == 8
