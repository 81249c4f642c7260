"""On every route to a real worker, a validator's edits to the sent dictionary apply once."""

from contextlib import closing

import pytest

from harness.core.errors import ConflictingJob
from harness.ops.letters.replay import replay
from tests.jobs.payloads.cases import DAY
from tests.jobs.payloads.editing import as_tenant, build_data
from tests.jobs.payloads.editing_app import build
from tests.rigs.workers import ForkedWorker, State, until

with_and_without_a_date = pytest.mark.parametrize("day", [str(DAY), DAY], ids=["json", "date"])


class EditingWorker(ForkedWorker):
    app = "tests.jobs.payloads.editing_app"


class Site:
    """A producer, and the ledger of its worker."""

    def __init__(self, harness, state):
        self.harness = harness
        self.tasks = harness.app.tasks
        self.state = state

    def read(self, label):
        until(lambda: self.state.effects(label), 60, label)
        return [row.note for row in self.state.sql("SELECT note FROM ledger WHERE job_id = :label", label=label)]

    def enqueue(self, *args, **kwargs):
        with as_tenant("acme"), self.harness.database.begin() as session:
            return self.harness.enqueue(session, *args, **kwargs)


@pytest.fixture(scope="module")
def site(servers, tmp_path_factory):
    database = servers.databases().make()
    broker = servers.redis_url()
    log = tmp_path_factory.mktemp("editing") / "worker.log"
    worker = EditingWorker(broker, database, log, concurrency=1, environment={"EDITING_WORKER": "1"})
    with closing(State(database)) as state, closing(build(broker, database)) as harness, harness.app:
        worker.start()
        yield Site(harness, state)
        worker.end()
    servers.databases().drop(database)


@with_and_without_a_date
def test_edits_apply_once_on_every_route(site, day):
    value = [build_data(day, tenant="given")]
    take = site.tasks["take"]
    start = site.tasks["start"]
    routes = {
        "positional": lambda label: take.delay(value, label),
        "keyword": lambda label: take.delay(label=label, charges=value),
        "by name": lambda label: site.harness.app.send_task("take", (value, label)),
        "countdown": lambda label: take.apply_async((value, label), countdown=0.2),
        "retry": lambda label: take.delay(value, label),
        "unique": lambda label: site.tasks["unique"].delay(value, label),
        "lock": lambda label: site.tasks["lock"].delay(value, label),
        "together": lambda label: site.tasks["together"].delay(value, label),
        "attached": lambda label: site.tasks["attached"].delay(value, label),
        "batch": lambda label: site.tasks["batch"].apply_async((value,), task_id=label),
        "callback": lambda label: (start.si() | start.si() | take.si(value, label)).delay(),
        "enqueued signature": lambda label: site.enqueue(take.s(value, label)),
        "enqueued chain": lambda label: site.enqueue(take.si(value, label) | start.si()),
        "starmap": lambda label: take.starmap([(value, label)]).delay(),
        "apply": lambda label: take.apply((value, label), throw=True),
    }
    for route, send in routes.items():
        send(f"{day!r} {route}")
    assert {route: site.read(f"{day!r} {route}") for route in routes} == {route: ["500 Shop given"] for route in routes}
    assert value == [build_data(day, tenant="given")]


@with_and_without_a_date
@pytest.mark.parametrize("task", ["take", "unique", "attached"])
def test_enqueue_sends_the_callers_tenant_and_a_resend_is_a_duplicate(site, task, day):
    value = [build_data(day)]
    label = f"enqueued {task} {type(day).__name__}"
    site.enqueue(site.tasks[task], value, label, job_id=label)
    assert site.read(label) == ["500 Shop acme"]
    assert not site.enqueue(site.tasks[task], value, label, job_id=label).is_new
    with pytest.raises(ConflictingJob):
        site.enqueue(site.tasks[task], [build_data(day, full_name="Other")], label, job_id=label)


def test_replay_applies_the_edits_once(site):
    site.enqueue(site.tasks["take"], [build_data(DAY)], "dead", job_id="dead")
    letter = until(lambda: site.state.letter("dead"), 60, "dead")
    site.state.sql("INSERT INTO ledger (task) VALUES ('dead')")
    replay(site.harness.database, site.harness.store, "tests", letter.id, "tests", site.harness.events)
    assert site.read("dead") == ["500 Shop acme"]


def test_resend_of_a_job_that_a_release_edited_is_a_duplicate(site):
    released = {"amount": 500, "name": "Shop", "tenant": "acme", "tags": ["new"], "day": str(DAY)}  # as 0.9.0 enqueued
    site.tasks["take"].apply_async(([released], "upgrade"), task_id="upgrade")
    site.read("upgrade")
    assert not site.enqueue(site.tasks["take"], [build_data()], "upgrade", job_id="upgrade").is_new
