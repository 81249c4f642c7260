"""An application's own objects in arguments and results, sent with pickle or a type that is registered with kombu."""

from itertools import product
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from celery import chord, group
from kombu.utils import json
from pydantic import BaseModel, model_validator
from sqlalchemy import Column, ForeignKey, MetaData, Table, event
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import DeclarativeBase, Mapped, make_transient_to_detached, mapped_column, relationship
from sqlalchemy.schema import CreateSchema

from tests.jobs.payloads.object_jobs import (
    EURO,
    Basket,
    Booklet,
    Counted,
    Crate,
    Document,
    Folder,
    Mailer,
    MailerSettings,
    Model,
    Pallet,
    Parcel,
    ReducedMailer,
    Seal,
    SlottedMailer,
    Watched,
    define,
    load_crate,
    load_parcel,
    load_van,
    register,
)
from tests.rigs.apps.shop import run
from tests.rigs.workers import until


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    settings = {"accept_content": ["json", "pickle"], "result_serializer": "pickle"}
    with run(
        define, servers, tmp_path_factory.mktemp("objects"), result_backend=servers.redis_url(), **settings
    ) as shop:
        yield shop


@pytest.fixture
def registered(monkeypatch):
    monkeypatch.setattr(json, "_encoders", dict(json._encoders))
    monkeypatch.setattr(json, "_decoders", dict(json._decoders))
    register()


def wait_until_done(shop, job_id):
    """Wait for the job to complete. A deadlock uses no attempt, so that takes no backoff."""
    until(lambda: f"] completed job_id={job_id} " in shop.worker.text(), 25)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize(
    ("name", "edit", "tenants"),
    [
        ("consume", "", "None None"),
        ("consume_edited", "", "None None"),
        ("consume_edited", "dictionary", "acme None"),
        ("consume_edited", "object", "None acme"),
        ("consume_edited", "replace", "None None"),
        ("consume_signalled", "object", "None acme"),
    ],
)
def test_rerun_gets_objects_as_the_hook_left_them(shop, registered, serializer, name, edit, tenants):
    args = {"baskets": [Basket(1, 2, 3)]}, edit
    job_id = getattr(shop, name).apply_async(args, serializer=serializer, ignore_result=True).id
    wait_until_done(shop, job_id)
    assert shop.notes(job_id) == [f"{line} {tenants}" for line in (3, 2, 1)]


@pytest.mark.parametrize(("edit", "tenant"), [("", None), ("keyword", "acme"), ("dictionary", "acme")])
def test_rerun_keeps_a_constant_that_the_decoder_returns(shop, registered, edit, tenant):
    order = {"currency": EURO}
    job_id = shop.convert.apply_async((order, edit), ignore_result=True).id
    wait_until_done(shop, job_id)
    assert shop.notes(job_id) == [f"True {tenant}"]


def run_to_completion(shop, job, *args, serializer="pickle"):
    job_id = job.apply_async(args, serializer=serializer, ignore_result=True).id
    wait_until_done(shop, job_id)
    return shop.notes(job_id)


def test_rerun_renews_an_edited_object_around_its_constant(shop, registered):
    order = {"baskets": [Basket(EURO, EURO)]}
    assert run_to_completion(shop, shop.pay, order, "dictionary", serializer="json") == ["True acme"] * 2


def test_rerun_keeps_what_a_hook_has_attached_and_pickle_omits(shop, registered):
    assert run_to_completion(shop, shop.upload, Document(), serializer="json") == ["attached"]


def test_rerun_gets_a_copy_of_a_list_subclass_without_notifying_its_owner(shop):
    assert run_to_completion(shop, shop.drain, serializer="json") == ["2 []", "1 []"]


def test_rerun_gets_a_relationship_as_the_hook_left_it(shop):
    assert run_to_completion(shop, shop.print_labels, serializer="json") == ["2", "1"]


def test_watched_list_in_the_arguments_notifies_no_owner(shop):
    @shop.harness.job(shared=False)
    def measure(items):
        return len(items)

    assert (measure.apply(args=[Watched(owner := [], [1, 2])]).get(), owner) == (2, [])


class Settings(dict):
    def __init__(self, **values):
        super().__init__(values)
        self.changed = set()

    def __setitem__(self, key, value):
        self.changed.add(key)
        super().__setitem__(key, value)


def load_mutable_column(**values):
    made = MutableDict(values)
    assert not made._parents  # a column's value has this attribute
    return made


@pytest.mark.parametrize("build", [Settings, load_mutable_column])
def test_validator_edits_a_subclass_of_dict_once(shop, build):
    class Payment(BaseModel):
        amount: int

        @model_validator(mode="before")
        @classmethod
        def to_cents(cls, data):
            data["amount"] *= 100
            return data

    @shop.harness.job(name=uuid4().hex, shared=False)
    def charge(payment: Payment): ...

    with shop.sessions() as session:  # rolled back, because the worker lacks this job
        shop.harness.enqueue(session, charge, data := build(amount=5))
    assert data == {"amount": 5}


def test_rerun_keeps_an_object_that_two_arguments_share(shop):
    inner = Basket()
    assert run_to_completion(shop, shop.fill, Basket(inner), inner) == ["[5]"]


def test_rerun_renews_what_a_hook_has_cached_in_a_pickled_object(shop):
    assert run_to_completion(shop, shop.add_to_tally, Basket()) == ["1"]


def test_rerun_keeps_a_constant_that_a_hook_has_put_in_a_registered_type(shop, registered):
    assert run_to_completion(shop, shop.price, Basket(), serializer="json") == ["True"]


@pytest.mark.parametrize("name", ["invoice", "invoice_edited"])
@pytest.mark.parametrize(
    "serializer",
    ["json", "pickle"],
)
def test_later_hook_gets_the_objects_of_the_run_that_committed(shop, registered, serializer, name):
    sent = getattr(shop, name).apply_async((Basket(),), {"more": [Basket()]}, serializer=serializer, ignore_result=True)
    assert until(lambda: shop.notes(f"hook-{sent.id}"), 60) == ["[[3], [3], [3]]"]


def test_later_hook_gets_the_last_container_of_an_unchanged_object(shop, registered):
    job_id = shop.dispatch.apply_async(({"basket": Basket()}, ""), ignore_result=True).id
    assert until(lambda: shop.notes(f"hook-{job_id}"), 60) == ["done"]


def test_rerun_renews_a_list_that_a_pickle_omits(shop, registered):
    assert run_to_completion(shop, shop.turn_pages, {"booklet": Booklet()}, "", serializer="json") == ["2", "1"]


@pytest.mark.parametrize(
    ("where", "is_edited"),
    [
        *product(["keyword", "property"], [False, True]),
        *product(["request", "closure"], [False]),
        ("request", True),
        ("closure", True),
    ],
)
def test_rerun_writes_through_a_helper_that_a_hook_has_built(shop, registered, where, is_edited):
    assert run_to_completion(shop, shop.pack, Basket(), where, is_edited, serializer="json") == ["['tea']"]


@pytest.mark.parametrize("path", ["unchanged", "edited"])
def test_rerun_renews_one_argument_and_keeps_those_that_a_hook_holds(shop, registered, path):
    args = Basket(1, 2), Folder(Path(path)), [Folder(Path("top"))]
    assert run_to_completion(shop, shop.archive, *args, serializer="json") == ["2 True True", "1 True True"]


@pytest.mark.parametrize(
    "edited",
    ["other", "basket"],
)
def test_rerun_keeps_the_constants_that_a_hook_has_attached(shop, registered, edited):
    assert run_to_completion(shop, shop.offer, Basket(), Basket(), edited, serializer="json") == ["True True [1]"]


@pytest.mark.parametrize(("serializer", "key"), [("json", 1), ("pickle", 2)])
def test_rerun_can_append_to_a_relationship_that_a_hook_has_loaded(shop, registered, serializer, key):
    Model.metadata.create_all(shop.state.engine)
    shop.state.sql("INSERT INTO parcels VALUES (:key)", key=key)
    run_to_completion(shop, shop.label, load_parcel(key), serializer=serializer)
    assert shop.state.sql("SELECT count(*) FROM labels WHERE parcel_id = :key", key=key) == [(1,)]


@pytest.mark.parametrize(
    ("serializer", "key"),
    [
        ("json", 3),
        ("pickle", 4),
    ],
)
def test_rerun_can_append_to_a_relationship_that_a_hook_has_passed(shop, registered, serializer, key):
    Model.metadata.create_all(shop.state.engine)
    shop.state.sql("INSERT INTO parcels VALUES (:key)", key=key)
    run_to_completion(shop, shop.label_through_argument, load_parcel(key), serializer=serializer)
    assert shop.state.sql("SELECT count(*) FROM labels WHERE parcel_id = :key", key=key) == [(1,)]


@pytest.mark.parametrize(
    ("serializer", "kind", "key"),
    [
        ("json", Crate, 1),
        ("pickle", Crate, 2),
        ("json", Pallet, 3),
        ("pickle", Pallet, 4),
    ],
)
def test_rerun_can_merge_a_row_with_a_keyed_relationship(shop, registered, serializer, kind, key):
    Model.metadata.create_all(shop.state.engine)
    with shop.sessions.begin() as session:
        session.add(Crate(id=key, seals={str(key): Seal(name=str(key))}))
    run_to_completion(shop, shop.store, load_crate(key, kind), serializer=serializer)
    joined = "SELECT tenant, name FROM crates JOIN seals ON crate_id = id WHERE id = :key"
    assert shop.state.sql(joined, key=key) == [("acme", str(key))]


def insert_van(shop):
    Model.metadata.create_all(shop.state.engine)
    [(key,)] = shop.state.sql("INSERT INTO depots DEFAULT VALUES RETURNING id")
    shop.state.sql("INSERT INTO vans VALUES (:key, :key)", key=key)
    shop.state.sql("INSERT INTO stops (van_id) VALUES (:key)", key=key)
    return key


@pytest.mark.parametrize(
    ("serializer", "related"),
    [
        *product(["json", "pickle"], ["depot", "depot.vans", "stops"]),
        ("json", "argument"),
        ("pickle", "argument"),
    ],
)
def test_rerun_writes_through_a_row_whose_relatives_a_hook_has_loaded(shop, registered, serializer, related):
    key = insert_van(shop)
    run_to_completion(shop, shop.add_stop, load_van(key), related, serializer=serializer)
    assert shop.state.sql("SELECT count(*) FROM stops WHERE van_id = :key", key=key) == [(2,)]


@pytest.mark.parametrize("related", ["depot", ""])
def test_rerun_writes_through_a_row_that_a_hook_holds(shop, registered, related):
    key = insert_van(shop)
    run_to_completion(shop, shop.add_stop_through_request, load_van(key), related, serializer="json")
    assert shop.state.sql("SELECT count(*) FROM stops WHERE van_id = :key", key=key) == [(2,)]


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_rerun_repeats_a_flushed_write_to_a_row_whose_parent_a_hook_has_loaded(shop, registered, serializer):
    key = insert_van(shop)
    run_to_completion(shop, shop.flush_stop, load_van(key), "depot.vans", serializer=serializer)
    assert shop.state.sql("SELECT count(*) FROM stops WHERE van_id = :key", key=key) == [(2,)]


def count_labels_after_a_deadlock(shop):
    Model.metadata.create_all(shop.state.engine)
    make_transient_to_detached(parcel := Parcel(id=100, labels=[]))
    job_id = shop.count_labels.apply_async((parcel,), serializer="pickle", ignore_result=True).id
    return until(lambda: shop.notes(job_id), 60)


def test_rerun_can_load_what_a_hook_has_expired_in_a_pickled_row(shop):
    assert count_labels_after_a_deadlock(shop) == ["0 in attempt 1"]


@pytest.mark.parametrize("kind", [Mailer, SlottedMailer, ReducedMailer])
def test_getstate_does_not_edit_an_argument_of_a_job_with_a_hook(shop, kind):
    assert run_to_completion(shop, shop.mail, Basket(), kind()) == ["open"]


def test_getstate_does_not_edit_a_client_that_a_hook_has_put_in_an_argument(shop):
    assert run_to_completion(shop, shop.mail_basket, Basket()) == ["open"]


def test_getstate_does_not_edit_a_subclass_of_dict(shop):
    assert run_to_completion(shop, shop.mail, Basket(), MailerSettings()) == ["open"]


def test_job_without_hooks_never_calls_getstate(shop):
    assert run_to_completion(shop, shop.count_pickles, Counted()) == ["0"]


def test_sender_is_not_warned_of_a_uuid_that_kombu_writes_as_text(shop, registered, caplog):
    json.register_type(UUID, None, str)
    assert run_to_completion(shop, shop.look_up, key := uuid4(), serializer="json") == [str(key)]
    assert "takes key: str" not in caplog.text


@pytest.mark.parametrize("wrap", [lambda step: step, lambda step: [group(step, step.clone())]], ids=["link", "group"])
def test_pickled_row_does_not_write_old_values_back(shop, wrap):
    job_id = uuid4().hex
    shop.place.apply_async(task_id=job_id, link=wrap(shop.ship.s().set(serializer="pickle")), ignore_result=True)
    until(lambda: len(shop.notes(job_id)) > 1, 60)
    assert shop.notes(job_id)[:2] == ["cancelled", "saw cancelled"]


def test_pickled_row_in_a_chord_does_not_write_old_values_back(shop):
    job_id = uuid4().hex
    body = shop.ship_first.s().set(serializer="pickle")
    chord([shop.place.s().set(task_id=job_id)], body, app=shop.harness.app).apply_async().forget()
    until(lambda: len(shop.notes(job_id)) > 1, 60)
    assert shop.notes(job_id) == ["cancelled", "saw cancelled"]


def test_hook_reads_a_row_that_was_pickled_for_a_callback(shop):
    job_id = uuid4().hex
    shop.place.apply_async(task_id=job_id, link=shop.ship.s().set(serializer="pickle"))
    assert until(lambda: shop.notes(f"hook-{job_id}"), 60) == ["as placed"]


def test_result_is_stored_although_a_tuple_and_a_union_are_registered(shop):
    job_id = shop.add_up.delay().id
    shop.wait_for_outcomes(job_id, 1)
    [(result,)] = shop.state.sql("SELECT result FROM core.processed_jobs WHERE job_id = :id", id=job_id)
    assert json.loads(bytes(result)) == {"total": 3}


def test_relationship_in_the_arguments_runs_no_listener_again(shop):
    class Model(DeclarativeBase):
        pass

    class Line(Model):
        __tablename__ = "line"
        id: Mapped[int] = mapped_column(primary_key=True)
        order_id: Mapped[int] = mapped_column(ForeignKey("order.id"))

    class Order(Model):
        __tablename__ = "order"
        id: Mapped[int] = mapped_column(primary_key=True)
        lines: Mapped[list[Line]] = relationship()
        total = 0

    @event.listens_for(Order.lines, "append")
    def add(order, line, initiator):
        order.total += 10

    @shop.harness.job(shared=False)
    def count(lines):
        return len(lines)

    order = Order(lines=[Line(), Line(), Line()])
    assert (count.apply(args=[order.lines]).get(), order.total) == (3, 30)


@pytest.mark.parametrize("is_many_to_many", [False, True])
def test_validator_that_pops_from_a_relationship_unlinks_no_row(shop, registered, is_many_to_many):
    class Model(DeclarativeBase):
        metadata = MetaData(schema=f"blog_{uuid4().hex}")

    class Tag(Model):
        __tablename__ = "tag"
        id: Mapped[int] = mapped_column(primary_key=True)
        post_id: Mapped[int | None] = mapped_column(ForeignKey("post.id"))

    links = Table("link", Model.metadata, Column("post", ForeignKey("post.id")), Column("tag", ForeignKey("tag.id")))

    class Post(Model):
        __tablename__ = "post"
        id: Mapped[int] = mapped_column(primary_key=True)
        tags: Mapped[list[Tag]] = relationship(secondary=links if is_many_to_many else None, backref="post")

    class Entry(BaseModel):
        tags: Any

        @model_validator(mode="before")
        @classmethod
        def drop_last(cls, data):
            data["tags"].pop()
            return data

    @shop.harness.job(name=uuid4().hex, shared=False)
    def index(entry: Entry): ...

    json.register_type(Tag, "tag", lambda tag: tag.id, int)
    with shop.sessions() as session:  # rolled back, because the worker lacks this job
        session.execute(CreateSchema(Model.metadata.schema))
        Model.metadata.create_all(session.connection())
        session.add(post := Post(tags=[Tag() for _ in range(5)]))
        session.flush()
        shop.harness.enqueue(session, index, {"tags": post.tags})
        session.flush()
        session.expire_all()
        assert len(post.tags) == 5


def test_error_of_a_function_with_the_name_of_the_job_does_not_blame_the_session(shop):
    job_id = shop.refund.apply_async(ignore_result=True).id
    failures = until(lambda: (row := shop.state.inbox(job_id) or shop.state.letter(job_id)) and row.failures, 60)
    assert failures[0]["message"] == "refund() takes 0 positional arguments but 1 was given"
