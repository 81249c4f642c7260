"""A worker's log and `harness check` say when no worker would receive `harness.replay`."""

import re

from tests.ops.checks.rig import checked_app
from tests.rigs.dead_letters import SERVICE
from tests.rigs.workers import on_one_broker, until

ROUTE = '"harness.*": {"queue": "payments"}'


@on_one_broker
def test_unread_queue_is_reported_with_the_route_to_add(start_worker, database, broker_url):
    worker = start_worker(options=["-Q", "payments"], service=SERVICE)
    [default] = re.findall(r"replay-route: No running worker reads the queue '(\w+)'", worker.text())
    assert ROUTE in worker.text()
    with checked_app(database, broker_url) as checked:
        until(lambda: ROUTE in checked.findings()["replay-route"]["do"], 60, "the worker has reported its queues")
    with checked_app(database, broker_url, {"task_routes": {"harness.*": {"queue": "payments"}}}) as checked:
        assert checked.findings()["replay-route"]["verdict"] == "ok"
    assert "replay-route" not in start_worker(service=SERVICE).text()
    with checked_app(database, broker_url, {"task_default_queue": default}) as checked:
        until(lambda: checked.findings()["replay-route"]["verdict"] == "ok", 60, "both workers have reported")
    assert "replay-route" not in start_worker(options=["-Q", "mail"], service=SERVICE).text()
