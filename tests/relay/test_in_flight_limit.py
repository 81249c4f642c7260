"""`max_in_flight` on a real worker, when jobs outlast their lease."""

from contextlib import closing

from tests.jobs.enqueue.conftest import Shop
from tests.rigs.workers import on_one_broker, until


@on_one_broker
def test_job_that_outlasts_its_lease_keeps_the_others_waiting(database, broker_url, start_worker, state):
    start_worker(concurrency=3, harness_max_in_flight=1, harness_lease=0.2)
    published = "SELECT FROM core.inbox WHERE dispatches > 0"
    with closing(Shop(database)) as shop, state.block_handlers():
        with shop.begin() as session:
            ids = [shop.harness.enqueue(session, shop.credit, points=1).job_id for _ in range(3)]
        until(lambda: state.running() and state.sql(f"{published} AND leased_until < now()"))
        # Once these messages have left the outbox, the relay has polled since the lease expired.
        for _ in range(2):
            with shop.begin() as session, shop.harness.sending(session):
                shop.app.send_task("marker", queue="unconsumed")
            until(lambda: len(shop.rows()) == 3)
        assert (len(state.sql(published)), state.running()) == (1, 1)
    until(lambda: all(map(state.settled, ids)))
    assert [state.effects(job_id) for job_id in ids] == [1, 1, 1]
