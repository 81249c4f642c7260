"""Background refreshes of the console's cache share one load budget."""

from types import SimpleNamespace

import pytest

from harness.ops import cache

pytestmark = pytest.mark.unit


@pytest.mark.parametrize("keys", [1, 4])
def test_refresh_load_does_not_grow_with_the_number_of_queries(monkeypatch, keys):
    results, clock = cache.QueryCache(), SimpleNamespace(now=0.0, busy=0.0)

    def run_inline(target, args, daemon):
        return SimpleNamespace(start=lambda: target(*args))

    def query():
        clock.now += 0.2
        clock.busy += 0.2

    monkeypatch.setattr(cache, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(cache, "threading", SimpleNamespace(Thread=run_inline))
    while clock.now < 600:
        clock.now += 0.1
        for key in range(keys):
            results.get(key, query, cache.GRACE)
    assert clock.busy / clock.now == pytest.approx(1 / cache.SHARE, rel=0.2)


@pytest.mark.parametrize(
    ("seconds", "idle", "grace", "waits"),
    [(0.2, 20, cache.GRACE, False), (0.001, 20, cache.GRACE, True), (2, 60, cache.GRACE, True), (0.2, 20, 0, True)],
)
def test_grace_grows_with_the_duration_of_the_query_up_to_a_limit(monkeypatch, seconds, idle, grace, waits):
    results, clock = cache.QueryCache(), SimpleNamespace(now=0.0)

    def query():
        clock.now += seconds
        return clock.now

    never_started = SimpleNamespace(start=lambda: None)
    monkeypatch.setattr(cache, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(cache, "threading", SimpleNamespace(Thread=lambda **_: never_started))
    first = results.get("key", query, grace)
    clock.now += idle
    assert (results.get("key", query, grace) != first) == waits
