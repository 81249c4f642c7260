"""Models in eager mode, in the pytest plugin and in attachments, and the warnings about models that cannot work."""

import json
import time
from contextlib import closing
from contextvars import ContextVar
from datetime import date
from decimal import Decimal
from unittest.mock import patch
from uuid import UUID, uuid4

import pytest
from celery import Celery, chord, signature
from pydantic import BaseModel, Field, create_model, model_validator
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, registry
from starlette.datastructures import Headers

from harness import Attached, Harness, Unique
from harness.arguments import marks, models, parts
from harness.arguments.message import digest
from harness.core.errors import ConflictingJob
from harness.features.unique.step import UniqueStep
from harness.testing import Jobs
from tests.jobs.payloads.app import build
from tests.jobs.payloads.cases import CASES, DAY, Order, Patch, Update, describe


@pytest.fixture
def jobs(shared_database):
    with closing(build("memory://", shared_database, cases=["update", "patch", "prices"])) as harness:
        engine = create_engine(shared_database)
        with engine.connect() as connection:
            connection.execute(text("CREATE TABLE ledger (job_id text, task text, note text)"))
            with Jobs(harness, connection) as jobs:
                yield jobs
        engine.dispose()


@pytest.mark.parametrize("name", CASES)
def test_eager_job_receives_the_senders_value(job, name):
    hint, value = CASES[name]
    received = []

    @job()
    def take(value: hint) -> hint:
        received.append(describe(value))
        return value

    @job()
    def collect(values: list[hint]):
        received.append(describe(values[0]))

    take.delay(value=value)
    take.apply_async((value,), link=take.s())
    (take.s(value) | take.s()).delay()
    chord([take.s(value)], collect.s()).delay()
    take.map([value]).apply()
    assert received == [describe(value)] * 8


@pytest.mark.parametrize("name", ["update", "patch", "prices"])
def test_plugin_passes_the_senders_value(jobs, name):
    value = CASES[name][1]
    take = jobs.app.tasks[f"{name}.take"]
    jobs.run(take, value)
    take.delay(value, "retry")
    jobs.app.tasks[f"{name}.batch"].delay(value)
    jobs.drain()
    assert jobs.bind.scalars(text("SELECT note FROM ledger")).all() == [describe(value)] * 3


@pytest.mark.parametrize("changes", [{}, {"email": "new@example.com"}, {"active": False}])
@pytest.mark.parametrize("is_enqueued", [False, True])
def test_received_signature_can_be_edited_and_sent(jobs, changes, is_enqueued):
    @jobs.harness.job(shared=False)
    def forward(session: Session, callback: dict):
        call = signature(callback, app=jobs.app)
        call.args[0].update(changes)
        if is_enqueued:
            jobs.harness.enqueue(session, call)
        else:
            call.delay()

    forward.delay(jobs.app.tasks["update.take"].s(Update(name="New")))
    jobs.drain()
    assert jobs.bind.scalars(text("SELECT note FROM ledger")).all() == [describe(Update(name="New", **changes))]


@pytest.mark.parametrize(("is_attached", "is_excluded"), [(False, False), (False, True), (True, True)])
def test_unique_job_takes_a_model_that_refers_to_its_parent(jobs, is_attached, is_excluded):
    class Folder(BaseModel):
        children: list["Folder"] = []
        parent: "Folder | None" = Field(None, exclude=is_excluded, repr=False)

        @model_validator(mode="after")
        def link(self):
            for child in self.children:
                child.parent = self
            return self

    @jobs.harness.job(unique=Unique(), shared=False)
    def index(folder: Attached[Folder] if is_attached else Folder): ...

    index.delay({"children": [{}]})
    jobs.drain()
    jobs.assert_done(index)


def test_validators_bug_is_retried_like_the_handlers(jobs):
    jobs.app.tasks["patch.take"].delay({"email": None})
    jobs.drain()
    letter = jobs.assert_dead()
    assert (letter.reason, letter.attempts, letter.error_type) == ("exhausted", 5, "AttributeError")


def test_first_message_wins_under_one_id(job):
    @job()
    def first_wins(update: Update):
        return sorted(update.model_fields_set)

    results = [first_wins.apply_async((value,), task_id="one").get() for value in (Update(), Update(email=None))]
    assert results == [[], []]


def test_enqueue_conflict_says_that_the_first_job_has_run(harness, job):
    @job()
    def place(order: Order): ...

    place.apply_async(({"day": DAY},), task_id="placed")
    with harness.database.begin() as session:
        assert not harness.enqueue(session, place, {"day": DAY}, job_id="placed").is_new
        with pytest.raises(ConflictingJob, match=r"first job has already run.*fields or defaults changed"):
            harness.enqueue(session, place, {"day": DAY, "tags": ["new"]}, job_id="placed")


@pytest.mark.parametrize(
    ("now", "later"),
    [
        pytest.param(int(time.time()), int(time.time()) + 1, id="seconds"),
        ("2026-03-01", "2026-03-02"),
        ("09:00:00", "09:00:01"),
    ],
)
def test_dictionary_is_a_duplicate_after_its_factorys_clock_ticks(harness, job, now, later):
    class Stamped(BaseModel):
        day: date
        created: int | str = Field(default_factory=lambda: now)

    @job(name=f"stamp {now}")
    def stamp(event: Stamped): ...

    stamp.apply_async(({"day": DAY},), task_id="stamped")
    now = later
    with harness.database.begin() as session:
        assert not harness.enqueue(session, stamp, {"day": DAY}, job_id="stamped").is_new


@pytest.mark.parametrize("model", [Update, Patch])
@pytest.mark.parametrize("is_stored", [False, True])
def test_attached_model_keeps_its_unset_fields(shared_database, model, is_stored, tmp_path):
    app = Celery("attached", broker="memory://", set_as_current=False)
    app.conf.update(task_always_eager=True, harness_attach_store=f"file://{tmp_path}")
    with closing(Harness(app, service="jobs", database_url=shared_database)) as harness:

        @harness.job(shared=False)
        def read(update: Attached[model]):
            return describe(update.read())

        value = model(name="New")
        assert read.delay(harness.attach(value) if is_stored else value).get() == describe(value)


def test_attachment_with_too_many_unset_fields_warns(job, caplog):
    class Import(BaseModel):
        rows: list[Update]

    @job()
    def count(data: Attached[Import]):
        return len(data.read().rows)

    assert count.delay(Import(rows=[Update()] * 500)).get() == 500
    assert "An attached Import has too many unset fields" in caplog.text


def test_sqlmodel_table_warns_and_still_runs(job, caplog):
    sqlmodel = pytest.importorskip("sqlmodel")

    class Base(sqlmodel.SQLModel, registry=registry()): ...

    class Invoice(Base, table=True):
        id: int | None = sqlmodel.Field(None, primary_key=True)
        total: int

    @job()
    def bill(invoice: Invoice, other: Base | None = None):
        return invoice.total

    assert bill.delay({"total": "junk"}).get() == "junk"
    (warning,) = [each for each in caplog.messages if "SQLModel" in each]
    assert "bill: Invoice is a SQLModel table" in warning


def build_unique_key(task, value):
    arguments = task.spec.signature.validate((value,), {})
    return task.spec.find_step(UniqueStep).build_key(arguments, None)


def test_unique_key_changes_only_for_a_default_that_is_known_to_be_explicit(job):
    @job(unique=Unique())
    def sync(update: Update): ...

    whole = Update(name="New").model_dump()
    released = digest([], {"update": whole}).hex()[:32]
    (marked,), _ = sync.spec.signature.write((Update(name="New"),), {})
    assert {build_unique_key(sync, value) for value in (whole, {"name": "New"}, marked)} == {released}
    assert build_unique_key(sync, marks.mark(whole, {})) != released
    assert build_unique_key(sync, Update(name="New", email=None)) != released, "as pickle delivers it"


@pytest.mark.parametrize("options", [{}, {"while_running": "skip"}])
@pytest.mark.parametrize(("first", "second"), [(Update(), Update(email=None)), (Update(email=None), Update())])
def test_job_with_an_explicit_default_is_not_merged_with_one_that_leaves_it_unset(jobs, options, first, second):
    received = []

    @jobs.harness.job(unique=Unique(**options), shared=False)
    def sync(update: Update):
        received.append(describe(update))

    sync.delay(first)
    sync.delay(second)
    jobs.drain()
    assert sorted(received) == sorted([describe(first), describe(second)])


def test_unique_key_tells_attachments_apart_by_their_unset_fields(job):
    @job(unique=Unique())
    def sync(update: Attached[Update]): ...

    written = [sync.spec.signature.write((value,), {})[0][0] for value in (Update(), Update(), Update(email=None))]
    first, same, other = (build_unique_key(sync, value) for value in written)
    assert first == same != other


def test_celerys_pydantic_option_keeps_unset_fields(job):
    @job(pydantic=True)
    def apply_update(update: Update):
        return update.model_dump(exclude_unset=True)

    assert apply_update.delay(Update(name="New")).get() == {"name": "New"}


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("sent", ["acme", None])
@pytest.mark.parametrize("is_attached", [False, True])
@pytest.mark.parametrize("default_lines", [[1], []], ids=["valid", "rejected"])
def test_factorys_value_is_sent_beside_a_rejected_default(jobs, sent, is_attached, default_lines):
    current = ContextVar("tenant", default="public")
    received = []

    class Invoice(Patch):
        tenant: str | None = Field(default_factory=current.get)
        total: Decimal = 0
        lines: list[int] = Field(default_factory=default_lines.copy, min_length=1)

    @jobs.harness.job(shared=False)
    def bill(invoice: Attached[Invoice] if is_attached else Invoice):
        received.append(invoice.read() if is_attached else invoice)

    token = current.set(sent)
    bill.delay(Invoice())
    current.reset(token)
    jobs.drain()
    assert [(each.tenant, each.lines, each.model_fields_set) for each in received] == [(sent, default_lines, set())]


class MovesExtras(Order, extra="allow"):
    details: dict = Field(default_factory=dict)

    @model_validator(mode="after")
    def move(self):
        self.details.update(self.model_extra)
        self.model_extra.clear()
        return self


class PopsExtras(Order):
    details: dict = Field(default_factory=dict)

    @model_validator(mode="wrap")
    @classmethod
    def move(cls, data, validate):
        extras = {key: data.pop(key) for key in data.keys() - cls.model_fields.keys()}
        order = validate(data)
        order.details.update(extras)
        return order


MOVES = {
    "flat": lambda details, extras, now: details.update(extras),
    "nested": lambda details, extras, now: details.update(extras=dict(extras)),
    "beside a time": lambda details, extras, now: details.update(extras, received=now),
    "rewritten": lambda details, extras, now: details.update(text=str(extras)),
}


def build_moving_model(move, clock):
    class Charge(Order, extra="allow"):
        details: dict = Field(default_factory=dict)

        @model_validator(mode="after")
        def move_extras(self):
            if self.model_extra:
                move(self.details, self.model_extra, clock[0])
                self.model_extra.clear()
            return self

    return Charge


@pytest.mark.parametrize("name", MOVES)
def test_extras_that_a_validator_moves_are_compared_only_in_a_model(harness, job, name, caplog):
    clock = ["2026-01-01"]
    model = build_moving_model(MOVES[name], clock)
    models._warn_of_uncompared_keys.cache_clear()

    @job(name=name)
    def place(orders: list[model]): ...

    first, second = ([model(day=DAY, id=UUID(int=1), amount=amount)] for amount in (1, 2))
    with harness.database.begin() as session:
        job_id = harness.enqueue(session, place, first).job_id
        with pytest.raises(ConflictingJob):
            harness.enqueue(session, place, second, job_id=job_id)
    assert "extra keys" not in caplog.text

    job_id = place.delay([{"day": DAY, "amount": 1}]).id
    assert "pass the model instead of a dictionary" in caplog.text
    clock[0] = "2026-01-02"
    with harness.database.begin() as session:
        assert not harness.enqueue(session, place, [{"day": DAY, "amount": 1}], job_id=job_id).is_new


def test_resend_of_request_headers_is_a_duplicate(harness, job):
    class Span(BaseModel):
        color: str
        trace: dict = Field(default_factory=lambda: {"span": uuid4().hex})

    @job(name="span")
    def record(span: Span): ...

    headers = Headers({"color": "red"})  # its keys() returns a list
    job_id = record.delay(headers).id
    with harness.database.begin() as session:
        assert not harness.enqueue(session, record, headers, job_id=job_id).is_new


def test_ignored_key_that_a_factory_also_returns_is_not_compared(harness, job):
    request = ContextVar("request", default="first")

    class Traced(Order):
        trace: dict = Field(default_factory=lambda: {"request": request.get(), "span": uuid4().hex})

        @model_validator(mode="wrap")
        @classmethod
        def pass_through(cls, data, validate):
            return validate(data)

    @job(name="traced")
    def place(order: Traced): ...

    job_id = place.delay({"day": DAY, "request": "first"}).id
    request.set("second")
    with harness.database.begin() as session:
        assert not harness.enqueue(session, place, {"day": DAY, "request": "first"}, job_id=job_id).is_new


@pytest.mark.parametrize("row", [{"day": DAY, "tags": ["new"]}, Update()], ids=["dictionaries", "models"])
def test_large_attachment_is_not_searched_row_by_row(shared_database, tmp_path, row):
    app = Celery("attached", broker="memory://", set_as_current=False)
    app.conf.harness_attach_store = f"file://{tmp_path}"
    with (
        closing(Harness(app, service="jobs", database_url=shared_database)) as harness,
        patch.object(parts, "get_parts", wraps=parts.get_parts) as get_parts,
    ):
        assert len(json.loads(harness.attach([row] * 5000).read())) == 5000
    assert get_parts.call_count < 2000


@pytest.mark.parametrize("is_constant", [True, False], ids=["derived", "clock"])
def test_default_that_a_validator_fills_by_itself_keeps_its_digest(harness, job, is_constant):
    clock = [1]

    class Shipment(BaseModel):
        day: date
        details: dict = Field(default_factory=dict)

        @model_validator(mode="after")
        def fill(self):
            self.details.setdefault("period", self.day.year if is_constant else clock[0])
            return self

    @job(name=f"ship {is_constant}")
    def ship(shipment: Shipment): ...

    with harness.database.begin() as session:
        job_id = harness.enqueue(session, ship, {"day": DAY}).job_id
        stored = session.scalar(text("SELECT digest FROM core.inbox WHERE job_id = :id"), {"id": job_id})
        assert bytes(stored) == digest([{"day": DAY.isoformat()}], {})  # as on 0.8.0
        clock[0] += 1
        assert not harness.enqueue(session, ship, {"day": DAY}, job_id=job_id).is_new


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_resend_matches_a_digest_without_a_factorys_unchanged_value(harness, job):
    current = ContextVar("tenant", default="public")

    class Invoice(BaseModel):
        tenant: str = Field(default_factory=current.get)
        currency: str = "EUR"
        total: Decimal = 0

    @job(name="invoice")
    def bill(invoice: Invoice): ...

    token = current.set("acme")
    other = Invoice(currency="EUR")
    current.reset(token)
    with harness.database.begin() as session:
        job_id = harness.enqueue(session, bill, {"currency": "EUR"}).job_id  # the form that 0.8.0 sent
        assert not harness.enqueue(session, bill, Invoice(currency="EUR"), job_id=job_id).is_new
        with pytest.raises(ConflictingJob):
            harness.enqueue(session, bill, other, job_id=job_id)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("base", [MovesExtras, PopsExtras])
@pytest.mark.parametrize("mistyped", [(str, None), (Decimal, 0)], ids=["none", "decimal"])
def test_moved_extras_arrive_beside_a_mistyped_default(jobs, base, mistyped):
    current = ContextVar("tenant", default="public")
    received = []
    constants = {name: (int, 0) for name in Order.model_fields if name != "day"}  # nothing else is generated
    tenant = (str, Field(default_factory=current.get))
    model = create_model("Sale", __base__=base, tenant=tenant, mistyped=mistyped, **constants)

    @jobs.harness.job(shared=False)
    def sell(sale: model):
        received.append((sale.tenant, sale.details))

    token = current.set("acme")
    sell.delay({"day": DAY, "coupon": "SAVE10"})
    current.reset(token)
    jobs.drain()
    assert received == [("acme", {"coupon": "SAVE10"})]


def test_reused_id_with_over_a_million_values_is_compared(harness, job):
    @job(name="measure")
    def measure(readings: list[int]): ...

    readings = [0] * 1_000_001
    job_id = measure.delay(readings).id
    with harness.database.begin() as session:
        assert not harness.enqueue(session, measure.s(readings=readings), job_id=job_id).is_new
        with pytest.raises(ConflictingJob):
            harness.enqueue(session, measure, [*readings, 1], job_id=job_id)
