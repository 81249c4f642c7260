"""A scenario of cancelling and replaying a canvas member, which runs on several result backends."""

from functools import partial

from celery import chord

from tests.canvas.helpers import POSTPONE_NOTICES, CanvasClient, cancel_with_late_notice, new, replay
from tests.rigs.workers import until


def check_replay_before_cancellation_notice(producer: CanvasClient, database: str) -> None:
    s, state = producer.s, producer.state
    for is_chain in (False, True):
        cancelled, last = new(), new()
        member = s("step", task_id=cancelled).set(countdown=3600, link_error=[s("errback")])
        header = [member | s("step", task_id=last) if is_chain else member, s("step", 1)]
        result = chord(header, s("total")).apply_async()
        cancel_with_late_notice(database, cancelled, state)
        replay(database, cancelled, state)
        until(lambda: state.fence(last if is_chain else cancelled) == "done", 60)  # noqa: B023
        producer.fails(result)
        # The replay stores its result after its commit. The notice must then leave it alone.
        until(lambda: producer.app.AsyncResult(cancelled).state == "SUCCESS", 60)  # noqa: B023
        state.sql(POSTPONE_NOTICES, hours=0)
        assert until(partial(errbacks, producer, cancelled), 60) == [cancelled]
        assert producer.app.AsyncResult(cancelled).state == "SUCCESS"
    assert producer.runs("total") == []


def errbacks(producer: CanvasClient, *failed: str) -> list[str]:
    """Return those of the given IDs for which an errback ran, once per run."""
    return sorted(run["got"] for run in producer.runs("errback") if run["got"] in failed)
