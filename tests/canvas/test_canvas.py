"""Chains, links, groups and chords of jobs and plain tasks take effect once, despite crashes."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import chain, chord, group

from harness.testing import failpoints
from tests.canvas.helpers import CanvasClient, new, replay
from tests.rigs.workers import State, Worker, until

#: Fail points after the commit, and around sending each callback and storing the result.
POINTS = ("after_commit", "before_send", "after_send", "before_store", "after_store")


on_one_broker = pytest.mark.parametrize("broker_url", [pytest.param("redis", marks=pytest.mark.redis)], indirect=True)


@pytest.fixture
def desk(broker_url: str, redis_url: str, state: State, tmp_path: Path) -> Iterator[CanvasClient]:
    (tmp_path / "points").mkdir()
    made = CanvasClient(broker_url, redis_url, state, tmp_path / "points")
    yield made
    made.close()


@pytest.fixture
def worker(start_worker: Callable[..., Worker], redis_url: str, desk: CanvasClient) -> Worker:
    return start_worker(
        result_backend=redis_url,
        broker_connection_timeout=1,  # Celery's claim on a chord body lasts a multiple of this
        concurrency=3,
        environment={"CANVAS": "1", failpoints.VARIABLE: str(desk.points)},
    )


def test_canvas_propagates_results_and_failures(desk: CanvasClient, worker: Worker) -> None:
    check_success(desk)
    check_resent_canvas(desk)
    check_duplicate_chord_members(desk, worker)
    check_unserializable_result(desk)
    check_failures_outside_handler(desk)


def test_callbacks_run_once_after_crash(desk: CanvasClient, worker: Worker) -> None:
    check_crash_after_commit(desk, worker)
    check_crash_sending_chord_body(desk)
    check_crash_before_errbacks(desk, worker)


@on_one_broker
def test_replay_resumes_chain_but_not_failed_chord(
    desk: CanvasClient, worker: Worker, database: str, tmp_path: Path
) -> None:
    check_replay_in_chain(desk, worker, database, tmp_path / "chain")
    check_replay_in_chord(desk, database, tmp_path / "header")


def check_success(desk: CanvasClient) -> None:
    """Run each kind of canvas with both jobs and plain tasks. The correlation ID reaches every step."""
    s, carried = desk.s, {"headers": {"harness_correlation_id": "c-chain"}}
    in_chain = chain(s("step"), s("plain_step"), s("step", add=10)).apply_async(**carried)
    linked = s("step", 1).apply_async(
        link=[s("step", add=5), s("plain_step"), chain(s("step"), s("total", [7], si=True))],
        headers={"harness_correlation_id": "c-link"},
    )
    grouped = group(s("step", 1), s("plain_step", 2), s("step", 3)).apply_async()
    in_chord = chord([s("step", 1), s("plain_step", 2), s("step", 3)], s("total")).apply_async(
        headers={"harness_correlation_id": "c-chord"}
    )
    upgraded = chain(s("step"), group(s("step"), s("plain_step"), s("step", how="retry")), s("total"), s("step"))
    upgraded = upgraded.apply_async(headers={"harness_correlation_id": "c-upgraded"})
    assert in_chain.get(timeout=60) == 12
    assert linked.get(timeout=60) == 2
    assert grouped.get(timeout=60) == [2, 3, 4]
    assert in_chord.get(timeout=60) == 9
    assert upgraded.get(timeout=60) == 7
    assert desk.of("c-chain") == [("step", None), ("plain_step", 1), ("step", 2)]
    until(lambda: len(desk.of("c-link")) == 5, 30, "all links")
    assert sorted(desk.of("c-link"), key=str) == [
        ("plain_step", 2), ("step", 1), ("step", 2), ("step", 2), ("total", [7]),
    ]  # fmt: skip
    assert ("total", [2, 3, 4]) in desk.of("c-chord")
    assert len(desk.of("c-chord")) == 4
    assert [one for one in desk.of("c-upgraded") if one[0] in ("total", "plain_step")] == [
        ("plain_step", 1),
        ("total", [2, 2, 2]),
    ]
    assert len(desk.of("c-upgraded")) == 6, "the failed attempt is rolled back"


def check_resent_canvas(desk: CanvasClient) -> None:
    """Each send of the same canvas, from a producer or a worker, is a separate run."""
    s = desk.s
    single, line, upgraded = (
        chain(s("step")),
        s("step") | s("step"),
        s("step") | group(s("step"), s("step")) | s("total"),
    )
    line.link(s("step"))
    for canvas, steps in ((single, 1), (line, 3), (upgraded, 4)):
        correlation = new()
        results = [canvas.apply_async(headers={"harness_correlation_id": correlation}) for _ in range(3)]
        assert len({result.get(timeout=60) for result in results}) == 1
        until(lambda c=correlation, steps=steps: len(desk.of(c)) == 3 * steps, 30, f"three runs of {canvas}")
    assert chord([s("adds_a_part") for _ in range(4)], s("total")).apply_async().get(timeout=60) == 4 * (1 + 6)
    for last in s("sends_daily").apply_async().get(timeout=60):
        assert desk.app.AsyncResult(last).get(timeout=60) == 12
        assert len(desk.runs("step", last)) == 1


def check_crash_after_commit(desk: CanvasClient, worker: Worker) -> None:
    """Kill the process or the worker of a job that has a chain, links and a chord."""
    s = desk.s
    cases = [(point, "process") for point in POINTS] + [("after_commit", "worker"), ("after_send", "worker")]
    for point, who in cases:
        first = new()
        header = [s("step", 1, task_id=first), s("step", 1)]
        for one in header:
            one.options.update(link=[s("step", add=100)])
        desk.arm(point, who, first)
        body = s("total")
        result = chain(chord(header, body, app=desk.app), s("step")).apply_async(
            headers={"harness_correlation_id": first}
        )
        desk.fired(point, worker if who == "worker" else None)
        assert result.get(timeout=60) == 5, (point, who)
        ran = desk.of(first)
        until(lambda first=first: len(desk.of(first)) >= 6, 30, "all of it ran")
        ran = sorted(desk.of(first), key=str)
        assert ran == [("step", 1)] * 2 + [("step", 2)] * 2 + [("step", 4), ("total", [2, 2])], (point, who)
        duplicate = desk.app.AsyncResult(first)
        assert duplicate.get(timeout=20) == 2, "the original's result"
    assert desk.state.letters() == []
    until(lambda: not desk.state.sql("SELECT 1 FROM core.inbox"), 60, "rows go when all is sent")


def check_crash_sending_chord_body(desk: CanvasClient) -> None:
    """Kill the process that claimed the chord body. The next delivery waits for the claim to expire and sends it."""
    results = []
    for point in ("before_send", "after_send"):
        gid = new()
        desk.arm(point, "process", gid)
        header = [desk.s("step", 1), desk.s("step", 2)]
        results.append(chord(header, desk.s("total"), task_id=gid).apply_async())
        desk.fired(point)
    for result in results:
        assert result.get(timeout=90) == 5
        assert len(desk.runs("total", result.id)) == 1


def check_duplicate_chord_members(desk: CanvasClient, worker: Worker) -> None:
    """Duplicate members are counted once, so the body still waits for the last member."""
    first, slow = new(), new()
    header = [desk.s("step", 1, task_id=first), desk.s("credit", pause=4.0, task_id=slow), desk.s("plain_step", 2)]
    result = chord(header, desk.s("total")).apply_async()
    until(lambda: desk.state.fence(first) == "done", 30, "the first part")
    part = desk.s("step", 1, task_id=first)
    part.options.update(group_id=result.parent.id, chord=desk.s("total", task_id=result.id), group_index=0)
    for _ in range(4):
        part.apply_async()
    assert result.get(timeout=60) == 2 + 1 + 3
    for _ in range(2):
        part.apply_async()
    until(lambda: worker.text().count(f"duplicate job_id={first}") == 6, 30, "six duplicates")
    assert len(desk.runs("total", result.id)) == 1
    assert desk.app.AsyncResult(first).get(timeout=5) == 2


def check_replay_in_chain(desk: CanvasClient, worker: Worker, database: str, switch: Path) -> None:
    s, dead = desk.s, new()
    steps = [s("step"), s("step", how="dead", switch=str(switch), task_id=dead), s("plain_step"), s("step", add=10)]
    line = chain(*steps)
    for errback in ("errback", "plain_errback"):
        line.link_error(s(errback))
    result = line.apply_async(headers={"harness_correlation_id": "c-dead"})
    with pytest.raises(Exception, match="dead until the switch"):
        result.get(timeout=60)
    until(lambda: len(desk.of("c-dead")) == 3, 30, "one effect and two errbacks")
    assert sorted(desk.of("c-dead"), key=str) == [("errback", dead), ("plain_errback", dead), ("step", None)]
    # Include the previous step's result, because different arguments would be a conflict.
    desk.s("step", 1, how="dead", switch=str(switch), task_id=dead).apply_async()
    until(lambda: worker.has_logged(f"stale job_id={dead}"), 30, "a late copy")
    switch.touch()
    replay(database, dead, desk.state)
    until(lambda: desk.app.AsyncResult(result.id).state == "SUCCESS", 60, "the chain goes on")
    assert desk.app.AsyncResult(result.id).get(timeout=5) == 1 + 1 + 1 + 10
    assert len(desk.runs("errback")) == 1
    assert [one for one in desk.of("c-dead") if one[0] == "step"] == [("step", None), ("step", 1), ("step", 3)]


def check_crash_before_errbacks(desk: CanvasClient, worker: Worker) -> None:
    s = desk.s
    for point, who in [
        ("verdict_after_commit", "process"),
        ("before_send", "process"),
        ("verdict_after_commit", "worker"),
    ]:
        dead = new()
        doomed = s("step", how="dead", task_id=dead)
        doomed.options.update(link_error=[s("errback"), s("errback")])
        body = s("total")
        body.options.update(link_error=[s("errback")])
        desk.arm(point, who, dead)
        result = chord([doomed, s("step")], body).apply_async()
        desk.fired(point, worker if who == "worker" else None)
        desk.fails(result)
        until(lambda dead=dead, result=result: len(errbacks(desk, dead, result.id)) >= 3, 30, "the errbacks")
        assert errbacks(desk, dead, result.id) == sorted([dead, dead, result.id]), (point, who)
        assert desk.runs("total", result.id) == []


def errbacks(desk: CanvasClient, *failed: str) -> list[str]:
    return sorted(run["got"] for run in desk.runs("errback") if run["got"] in failed)


def check_failures_outside_handler(desk: CanvasClient) -> None:
    """Errbacks run after a killed process, invalid arguments, expiry and a time limit."""
    s = desk.s
    ways = {
        "crashed": s("kills_child", task_id=new()),
        "invalid_payload": s("credit", points="many", task_id=new()),
        "expired": s("credit", task_id=new()).set(expires=-5),
        "timed_out": s("sleeps", where="handler", task_id=new()),
    }
    after = {}
    for reason, one in ways.items():
        one.set(link_error=[s("errback")])
        after[reason] = chain(one, s("step")).apply_async().id
    for reason, one in ways.items():
        until(lambda one=one: desk.state.letter(one.id), 60, reason)
        assert desk.state.letter(one.id).reason == reason
        until(lambda one=one: errbacks(desk, one.id), 60, f"the errback of {reason}")
        assert errbacks(desk, one.id) == [one.id], reason
        state = "REVOKED" if reason == "expired" else "FAILURE"
        assert desk.app.AsyncResult(one.id).state == state, reason
        assert desk.runs("step", after[reason]) == []


def check_replay_in_chord(desk: CanvasClient, database: str, switch: Path) -> None:
    s, dead = desk.s, new()
    body = s("total")
    body.options.update(link_error=[s("errback")])
    header = [s("step", how="dead", switch=str(switch), task_id=dead), s("step", 1), s("plain_step", 2)]
    result = chord(header, body).apply_async()
    desk.fails(result)
    until(lambda: errbacks(desk, result.id), 30, "the body's errback")
    switch.touch()
    replay(database, dead, desk.state)
    until(lambda: desk.state.fence(dead) == "done", 60, "the replay succeeds")
    until(lambda: desk.app.AsyncResult(dead).state == "SUCCESS", 20, "its own result")
    assert desk.runs("total", result.id) == []
    assert desk.app.AsyncResult(result.id).state == "FAILURE"
    assert errbacks(desk, result.id) == [result.id]
    # Send the body manually, with the stored results.
    parts = [desk.app.AsyncResult(part.id).get(timeout=5) for part in result.parent.results]
    s("total", parts, task_id=result.id).apply_async()
    assert until(lambda: desk.runs("total", result.id), 30, "the body, by hand")[0]["got"] == parts


def check_unserializable_result(desk: CanvasClient) -> None:
    s, odd, odd_in_chain = desk.s, new(), new()
    alone = s("step", how="unserialisable", task_id=odd).apply_async()
    lead = s("step", how="unserialisable", task_id=odd_in_chain)
    lead.set(link_error=[s("errback")])
    line = chain(lead, s("step")).apply_async()
    for result in (alone, line):
        with pytest.raises(Exception, match="serializable"):
            result.get(timeout=60)
    until(lambda: errbacks(desk, odd_in_chain), 30, "its errback")
    for job_id in (odd, odd_in_chain):
        assert (desk.state.fence(job_id), desk.state.effects(job_id)) == ("done", 1)
        assert desk.state.letter(job_id) is None
