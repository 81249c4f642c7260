"""On every route to a real worker, a handler receives the sender's value, with its types and its set fields."""

from contextlib import closing
from unittest.mock import patch

import pytest
from celery import chord, group

from harness.brokers import arguments
from harness.maintenance.replay import replay
from harness.ops.letters import edit as editing
from harness.ops.letters.edit import build_form, edit
from tests.jobs.payloads.app import build
from tests.jobs.payloads.cases import CASES, DAY, Update, describe
from tests.rigs.workers import ForkedWorker, State, until


class PayloadWorker(ForkedWorker):
    app = "tests.jobs.payloads.app"


class Site:
    """A producer, and the ledger of its worker."""

    def __init__(self, harness, state):
        self.harness = harness
        self.tasks = harness.app.tasks
        self.state = state

    def read(self, label, count=1):
        until(lambda: self.state.effects(label) >= count, 60, label)
        return [row.note for row in self.state.sql("SELECT note FROM ledger WHERE job_id = :label", label=label)]

    def enqueue(self, *args, **kwargs):
        with self.harness.database.begin() as session:
            return self.harness.enqueue(session, *args, **kwargs)

    def wait_for_letter(self, job_id):
        return until(lambda: self.state.letter(job_id), 60, job_id)

    def edit(self, job_id, change):
        letter_id = self.wait_for_letter(job_id).id
        with self.harness.database.begin() as session:
            letter = self.harness.store.dead_letters.get(session, "tests", letter_id)
        edit(self.harness, letter_id, change(build_form(self.harness, letter).values), "tests", "a correction")


@pytest.fixture(scope="module", params=["redis", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq), "harness://"])
def site(request, servers, tmp_path_factory):
    database = servers.databases().make()
    if request.param == "harness://":  # with a result backend whose chords need `chord_unlock`
        broker = request.param
        backend = f"file://{tmp_path_factory.mktemp('results')}"
    else:
        backend = servers.redis_url()
        broker = backend if request.param == "redis" else servers.rabbitmq_url()
    log = tmp_path_factory.mktemp("payloads") / "worker.log"
    worker = PayloadWorker(broker, database, log, concurrency=1, environment={"PAYLOADS_BACKEND": backend})
    with closing(State(database)) as state, closing(build(broker, database, backend)) as harness, harness.app:
        worker.start()
        yield Site(harness, state)
        worker.end()
        harness.app.backend.remove_pending_result = lambda result: None
    servers.databases().drop(database)


@pytest.mark.parametrize("name", CASES)
def test_value_arrives_unchanged_on_every_route(site, name):
    value = CASES[name][1]
    take, make, collect, batch, change = (
        site.tasks[f"{name}.{job}"] for job in ("take", "make", "collect", "batch", "change")
    )
    plain = site.tasks["plain"]
    routes = {
        "positional": lambda label: take.delay(value, label),
        "keyword": lambda label: take.delay(label=label, value=value),
        "by name": lambda label: site.harness.app.send_task(take.name, (value, label)),
        "enqueue": lambda label: site.enqueue(take, value, label),
        "countdown": lambda label: take.apply_async((value, label), countdown=0.2),
        "retry": lambda label: take.delay(value, label),
        "new arguments": change.delay,
        "batch": lambda label: batch.apply_async((value,), task_id=label),
        "group": lambda label: group(take.s(label)).delay(value),
        "callback": lambda label: (make.s() | take.si(value, label)).delay(),
        "after a plain task": lambda label: (plain.si() | plain.si() | take.si(value, label)).delay(),
        "enqueued chain": lambda label: site.enqueue(make.s() | take.si(value, label)),
        "result": lambda label: (make.s() | take.s(label)).delay(),
        "result for a group": lambda label: (make.s() | group(take.s(label), take.s("other"))).delay(),
        "chord results": lambda label: chord([make.s(), make.s()], collect.s(label)).delay(),
        "chord with a plain member": lambda label: chord([make.s(), plain.s()], collect.s(label)).delay(),
        "chord of chains": lambda label: chord([make.s() | take.s("other"), make.s()], collect.s(label)).delay(),
        "chord body": lambda label: chord([make.s(), make.s()], take.si(value, label)).delay(),
        "map": lambda label: take.map([value]).delay(),
        "starmap": lambda label: take.starmap([(value, label)]).delay(),
        "starmap as a callback": lambda label: (make.s() | take.starmap([(value, label)])).delay(),
        "starmap in a chain": lambda label: (make.s() | make.si() | take.starmap([(value, label)])).delay(),
        "chord in a chain": lambda label: (make.s() | chord([make.si(), make.si()], take.si(value, label))).delay(),
        "starmap results": lambda label: (take.starmap([(value, "other")]) | collect.s(label)).delay(),
        "chunks": lambda label: take.chunks([(value, label), (value, "other")], 1).delay(),
        "apply": lambda label: take.apply((value, label), throw=True),
    }
    for route, send in routes.items():
        send(f"{name} {route}")
    assert {route: site.read(f"{name} {route}") for route in routes} == {route: [describe(value)] for route in routes}


@pytest.mark.parametrize("name", CASES)
def test_duplicate_resends_the_result_unchanged(site, name):
    for label in (f"{name} first", f"{name} resent"):
        link = site.tasks[f"{name}.take"].s(label).set(task_id=label)
        site.tasks[f"{name}.make"].apply_async(task_id="twice", link=link)
        assert site.read(label) == [describe(CASES[name][1])]


@pytest.mark.parametrize("name", CASES)
def test_replay_keeps_the_value(site, name):
    value = CASES[name][1]
    label = f"{name} dead"
    site.tasks[f"{name}.take"].apply_async((value, label), task_id=label)
    letter = site.wait_for_letter(label)
    site.state.sql("INSERT INTO ledger (task) VALUES (:label)", label=label)
    replay(site.harness.database, site.harness.store, "tests", letter.id, "tests", site.harness.events)
    assert site.read(label) == [describe(value)]


@pytest.mark.parametrize("name", CASES)
def test_edit_of_another_argument_keeps_the_value(site, name):
    value = CASES[name][1]
    sent = site.tasks[f"{name}.take"].delay(value, "dead")
    site.edit(sent.id, lambda form: form | {"label": sent.id})
    assert site.read(sent.id) == [describe(value)]


def test_edit_sets_only_the_changed_field(site):
    sent = site.tasks["update.take"].delay(value=Update(name="New"), label="dead")
    site.edit(sent.id, lambda form: {"value": form["value"] | {"active": False}, "label": sent.id})
    assert site.read(sent.id) == [describe(Update(name="New", active=False))]


def test_edit_follows_an_item_that_moved(site):
    sent = site.tasks["update.collect"].delay([Update(email=None), Update(name="New")], None)
    site.edit(sent.id, lambda form: {"values": [form["values"][1] | {"active": False}], "label": sent.id})
    assert site.read(sent.id) == [describe(Update(name="New", active=False))]


@pytest.mark.parametrize("row", [dict, Update])
def test_deleting_a_row_does_not_compare_every_pair(site, row):
    sent = site.tasks["update.collect"].delay([row(email=None), *(row(name=str(n)) for n in range(100))], None)
    with patch.object(editing, "_count_shared", wraps=editing._count_shared) as compare:
        site.edit(sent.id, lambda form: {"values": form["values"][1:], "label": sent.id})
    assert site.read(sent.id) == [describe(Update(name="0"))]
    assert compare.call_count < 100


def test_plain_task_retries_with_a_result_of_many_models(site, caplog):
    @site.harness.job(shared=False)
    def export() -> list[Update]: ...

    arguments._warn_of_large_marks.cache_clear()
    site.harness.app.send_task("foreign", [export.spec.signature.write_result([Update()] * 2000)])
    assert site.read("foreign") == [describe(2000)]
    assert 'model_dump(mode="json", exclude_unset=True)' in caplog.text


@pytest.mark.parametrize("serializer", ["yaml", "msgpack"])
def test_unset_fields_survive_other_serializers(site, serializer):
    take = site.tasks["update.take"].s(serializer).set(serializer=serializer)
    take.apply_async((Update(name="New"),), link=take.clone())
    assert site.read(serializer, 2) == [describe(Update(name="New"))] * 2


def test_unset_fields_survive_protocol_1(site, monkeypatch):
    amqp = site.harness.app.amqp
    monkeypatch.setattr(amqp, "create_task_message", amqp.as_task_v1)
    site.tasks["update.take"].delay(Update(name="New"), "protocol 1")
    assert site.read("protocol 1") == [describe(Update(name="New"))]


@pytest.mark.parametrize("name", ["update", "patch"])
def test_dictionary_with_a_date_sets_only_its_keys(site, name):
    site.tasks[f"{name}.take"].delay({"born": DAY}, f"{name} dictionary")
    assert site.read(f"{name} dictionary") == [describe(CASES[name][0](born=DAY))]


def test_untyped_callback_receives_plain_json(site):
    (site.tasks["prices.make"].s() | site.tasks["untyped"].s("untyped")).delay()
    assert site.read("untyped") == [describe([{"amount": amount, "currency": "EUR"} for amount in ("1.50", 1.5)])]


def test_same_dictionary_is_a_duplicate_with_fixed_generated_values(site):
    order = site.tasks["order"]
    order.apply_async(({"day": DAY}, 2), task_id="order-1")
    effect = site.read("order-1")
    # Only a duplicate sends its link. A conflict does not.
    link = site.tasks["untyped"].si(None, "duplicate")
    order.apply_async(kwargs={"order": {"day": DAY}, "attempts": 2}, task_id="order-1", link=link)
    site.read("duplicate")
    assert not site.enqueue(order, {"day": DAY}, 2, job_id="order-1").is_new
    assert site.read("order-1 attempt") == effect * 2


def test_conflict_says_that_the_first_job_has_run(site):
    untyped = site.tasks["untyped"]
    untyped.apply_async(({"name": "New", "removed": None}, "changed"), task_id="changed")
    site.read("changed")
    untyped.apply_async(({"name": "New"}, "changed"), task_id="changed")
    (letter,) = until(lambda: [each for each in site.state.letters() if each.job_id.startswith("changed#")])
    assert "The first job has already run" in letter.error_message
    assert "its model's fields or defaults changed, discard it" in letter.error_message


@pytest.mark.parametrize("via", ["delay", "enqueue"])
def test_unique_keeps_an_explicit_none_apart_from_an_omitted_field(site, via):
    unique = site.tasks["unique"]
    omitted = {"name": via, "active": False, "born": "2026-03-01"}
    explicit = omitted | {"email": None}
    send = (lambda value: unique.delay(value).id) if via == "delay" else lambda v: site.enqueue(unique, v).job_id
    ids = [send(value) for value in (Update(**omitted), Update(**explicit), omitted, explicit)]
    until(lambda: all(getattr(site.harness.status(job_id), "merged_into", None) for job_id in ids[:2]))
    assert [site.harness.status(job_id).merged_into for job_id in ids] == [*ids[2:], None, None]


@pytest.mark.parametrize(
    ("task", "email", "error"),
    [
        ("patch.take", "banned", "Permanent"),
        ("patch.batch", "banned", "Permanent"),
        ("unique_patch", None, "Attribute"),
    ],
)
def test_unwrapped_validator_error_is_classified_like_the_handlers(site, task, email, error):
    letter = site.wait_for_letter(site.tasks[task].delay({"email": email}).id)
    assert (letter.reason, letter.attempts) == ("permanent", 1)
    assert error in letter.error_type
    assert "in strip" in letter.traceback
