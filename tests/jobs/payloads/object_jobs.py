"""Jobs that edit the objects in their arguments and then meet a deadlock, and jobs that pass on an ORM row."""

import threading
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter
from pathlib import Path

from celery import current_task
from celery.signals import task_prerun
from kombu.utils.json import register_type
from sqlalchemy import ForeignKey, select, text
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    attribute_keyed_dict,
    keyfunc_mapping,
    make_transient_to_detached,
    mapped_column,
    reconstructor,
    relationship,
)
from tenacity import wait_none

from harness import Job, JobTask, Policy
from tests.rigs.apps.shop import load, note


class Model(DeclarativeBase):
    pass


class Entry(Model):
    __tablename__ = "ledger"
    id: Mapped[int] = mapped_column(primary_key=True)
    job_id: Mapped[str]
    note: Mapped[str]


class Parcel(Model):
    __tablename__ = "parcels"
    id: Mapped[int] = mapped_column(primary_key=True)
    labels: Mapped[list["Label"]] = relationship()


class Label(Model):
    __tablename__ = "labels"
    id: Mapped[int] = mapped_column(primary_key=True)
    parcel_id: Mapped[int] = mapped_column(ForeignKey("parcels.id"))


class Crate(Model):
    __tablename__ = "crates"
    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str | None]
    seals: Mapped[dict[str, "Seal"]] = relationship(collection_class=attribute_keyed_dict("name"), backref="crate")


class Pallet(Model):
    __table__ = Crate.__table__
    seals: Mapped[dict[str, "Seal"]] = relationship(
        collection_class=keyfunc_mapping(lambda seal: seal.name), overlaps="crate,seals"
    )


class Seal(Model):
    __tablename__ = "seals"
    name: Mapped[str] = mapped_column(primary_key=True)
    crate_id: Mapped[int] = mapped_column(ForeignKey("crates.id"))


class Depot(Model):
    __tablename__ = "depots"
    id: Mapped[int] = mapped_column(primary_key=True)
    vans: Mapped[list["Van"]] = relationship(back_populates="depot")


class Van(Model):
    __tablename__ = "vans"
    id: Mapped[int] = mapped_column(primary_key=True)
    depot_id: Mapped[int] = mapped_column(ForeignKey("depots.id"))
    depot: Mapped[Depot] = relationship(back_populates="vans")
    stops: Mapped[list["Stop"]] = relationship(back_populates="van")


class Stop(Model):
    """Once loaded, it cannot be pickled."""

    __tablename__ = "stops"
    id: Mapped[int] = mapped_column(primary_key=True)
    van_id: Mapped[int] = mapped_column(ForeignKey("vans.id"))
    van: Mapped[Van] = relationship(back_populates="stops")

    @reconstructor
    def add_lock(self):
        self.lock = threading.Lock()


@dataclass
class Folder:
    """Its path chooses how it is pickled."""

    path: Path


class Tally:
    count = 0


class Packer:
    def __init__(self, basket):
        self.basket = basket


class Basket:
    tenant = None

    def __init__(self, *lines):
        self.lines = [*lines]

    @cached_property
    def tally(self):
        return Tally()

    @cached_property
    def packer(self):
        return Packer(self)


class Mailer:
    """Its `__getstate__` edits the object itself, instead of a copy of its attributes."""

    def __getstate__(self):
        self.client = None
        return self.__dict__

    def __setstate__(self, state):
        self.client = "open"


class SlottedMailer:
    __slots__ = ("client", "unused")

    def __getstate__(self):
        self.client = None
        return "state"

    def __setstate__(self, state):
        self.client = "open"


class ReducedMailer:
    def __init__(self):
        self.client = "open"

    def __reduce__(self):
        vars(self).pop("client", None)
        return ReducedMailer, ()


class MailerSettings(Mailer, dict): ...


class Counted:
    """Counts how often this process has pickled one."""

    pickles = 0

    def __getstate__(self):
        Counted.pickles += 1


class Document:
    """Its pickle omits the client that a hook attaches."""

    client = None

    def __getstate__(self):
        return {name: value for name, value in vars(self).items() if name != "client"}


class Booklet:
    """Its pickle omits its pages."""

    def __init__(self):
        self.pages = [1, 2]

    def __reduce__(self):
        return Booklet, ()


class Watched(list):
    """Tells its owner of each new item."""

    def __init__(self, owner, items=()):
        super().__init__(items)
        self.owner = owner

    def append(self, item):
        self.owner.append(item)
        super().append(item)


class Currency:
    """Its decoder returns a constant, which the application compares by identity."""


class Metres:
    pass


class Weight:
    pass


def refund(): ...


SERVICE = refund
EURO = Currency()
LOCK = threading.Lock()
SAMPLES = Basket("tea")
PRICES = {}


def deadlock(session):
    session.execute(text("DO $$ BEGIN RAISE 'deadlock detected' USING errcode = '40P01'; END $$"))


def define(shop):
    seen = set()
    runs = Counter()

    def job(function, name=None, **options):
        shop.harness.app.task(name=name or function.__name__, shared=False, **{"base": JobTask} | options)(function)

    class Edits(JobTask):
        def before_start(self, task_id, args, kwargs):
            order, edit = args
            if "dictionary" in edit:
                order["tenant"] = "acme"
                order["lock"] = LOCK
            if "replace" in edit:
                order["baskets"] = [Basket(*order["baskets"][0].lines)]
            if "keyword" in edit:
                kwargs["tenant"] = "acme"
            if "object" in edit:
                order["baskets"][0].tenant = "acme"
                order["baskets"][0].lock = LOCK

    def consume(session: Session, job: Job, order, edit):
        [basket] = order["baskets"]
        assert order.get("lock", LOCK) is getattr(basket, "lock", LOCK) is LOCK
        while basket.lines:
            note(session, job.id, f"{basket.lines.pop()} {order.get('tenant')} {basket.tenant}")
        deadlock_once(session, job)

    def convert(session: Session, job: Job, order, edit, tenant=None):
        note(session, job.id, f"{order['currency'] is EURO} {order.get('tenant', tenant)}")
        deadlock_once(session, job)

    def deadlock_once(session, job):
        if job.id not in seen:
            seen.add(job.id)
            deadlock(session)

    class ReadsBasket(JobTask):
        def before_start(self, task_id, args, kwargs):
            assert args[0].tally.count == 0
            args[0].currency = EURO

    def fill(session: Session, job: Job, outer, inner):
        inner.lines.append(5)
        deadlock_once(session, job)
        note(session, job.id, outer.lines[0].lines)

    def add_to_tally(session: Session, job: Job, basket):
        basket.tally.count += 1
        deadlock_once(session, job)
        note(session, job.id, basket.tally.count)

    def price(session: Session, job: Job, basket):
        deadlock_once(session, job)
        note(session, job.id, basket.currency is EURO)

    class Reports(JobTask):
        def on_success(self, retval, task_id, args, kwargs):
            with shop.sessions.begin() as session:
                baskets = args[0], kwargs["more"][0], self.request.args[0]
                note(session, f"hook-{task_id}", [each.lines for each in baskets])

    class EditsAndReports(Reports):
        def before_start(self, task_id, args, kwargs):
            args[0].tenant = "acme"

    def invoice(session: Session, job: Job, basket, more):
        runs[job.id] += 1
        for each in basket, *more:
            each.lines.append(runs[job.id])
        if runs[job.id] < 3:
            deadlock(session)

    class ReportsStatus(Edits):
        def on_success(self, retval, task_id, args, kwargs):
            with shop.sessions.begin() as session:
                note(session, f"hook-{task_id}", args[0]["status"])

    def dispatch(session: Session, job: Job, order, edit):
        order["status"] = "running"
        deadlock_once(session, job)
        order["status"] = "done"

    def turn_pages(session: Session, job: Job, order, edit):
        while pages := order["booklet"].pages:
            note(session, job.id, pages.pop())
        deadlock_once(session, job)

    class AddsPacker(JobTask):
        def before_start(self, task_id, args, kwargs):
            basket, where, _ = args
            if where == "keyword":
                kwargs["packer"] = Packer(basket)
            elif where == "request":
                self.request.packer = Packer(basket)
            elif where == "closure":
                kwargs["packer"] = lambda: Packer(basket)
            else:
                assert basket.packer

    def pack(session: Session, job: Job, basket, where, is_edited, packer=None):
        if is_edited:
            basket.tenant = "acme"
        deadlock_once(session, job)
        packer = packer() if where == "closure" else packer or current_task.request.get("packer") or basket.packer
        packer.basket.lines.append("tea")
        note(session, job.id, basket.lines)

    class AddsFolders(JobTask):
        def before_start(self, task_id, args, kwargs):
            kwargs["packer"] = Packer(args[1])
            self.request.shelf = args[2][0]

    def archive(session: Session, job: Job, basket, folder, shelves, packer=None):
        shelf = shelves.pop()
        while basket.lines:
            note(
                session, job.id, f"{basket.lines.pop()} {packer.basket is folder} {current_task.request.shelf is shelf}"
            )
        if folder.path.name == "edited":
            folder.path /= "again"
        deadlock_once(session, job)

    class AddsConstants(JobTask):
        def before_start(self, task_id, args, kwargs):
            args[0].samples = SAMPLES
            args[0].prices = PRICES

    def offer(session: Session, job: Job, basket, other, edited):
        (basket if edited == "basket" else other).lines.append(1)
        deadlock_once(session, job)
        note(session, job.id, f"{basket.samples is SAMPLES} {basket.prices is PRICES} {basket.lines + other.lines}")

    def mail(session: Session, job: Job, basket, mailer):
        note(session, job.id, str(mailer.client))

    class AddsMailer(JobTask):
        def before_start(self, task_id, args, kwargs):
            args[0].mailer = Mailer()
            args[0].mailer.client = "open"

    def mail_basket(session: Session, job: Job, basket):
        note(session, job.id, str(basket.mailer.client))

    def count_pickles(session: Session, job: Job, counted):
        note(session, job.id, counted.pickles)

    def look_up(session: Session, job: Job, key: str):
        note(session, job.id, key)

    class Attaches(JobTask):
        def before_start(self, task_id, args, kwargs):
            args[0].client = "attached"

    def upload(session: Session, job: Job, document):
        deadlock_once(session, job)
        note(session, job.id, str(document.client))

    class Wraps(JobTask):
        def before_start(self, task_id, args, kwargs):
            kwargs["items"] = Watched([], [1, 2])

    def drain(session: Session, job: Job, items=None):
        while items:
            note(session, job.id, f"{items.pop()} {items.owner}")
        deadlock_once(session, job)

    class AddsLabels(JobTask):
        def before_start(self, task_id, args, kwargs):
            self.request.parcel = Parcel(labels=[Label(id=1), Label(id=2)])
            kwargs["labels"] = self.request.parcel.labels

    def print_labels(session: Session, job: Job, labels=None):
        while labels:
            note(session, job.id, list.pop(labels).id)
        deadlock_once(session, job)

    def pay(session: Session, job: Job, order, edit):
        [basket] = order["baskets"]
        while basket.lines:
            note(session, job.id, f"{basket.lines.pop() is EURO} {order['tenant']}")
        deadlock_once(session, job)

    class ReadsLabels(JobTask):
        def before_start(self, task_id, args, kwargs):
            with shop.sessions() as session:
                session.add(args[0])
                assert not args[0].labels

    def label(session: Session, job: Job, parcel):
        session.add(parcel)
        deadlock_once(session, job)
        parcel.labels.append(Label())

    class PassesLabels(ReadsLabels):
        def before_start(self, task_id, args, kwargs):
            super().before_start(task_id, args, kwargs)
            kwargs["labels"] = args[0].labels

    def label_through_argument(session: Session, job: Job, parcel, labels=None):
        session.add(parcel)
        labels.append(Label())
        deadlock_once(session, job)

    class ClaimsCrate(JobTask):
        def before_start(self, task_id, args, kwargs):
            with shop.sessions() as session:
                session.add(args[0])
                assert args[0].seals
            args[0].tenant = "acme"

    def store(session: Session, job: Job, crate):
        session.merge(crate)
        deadlock_once(session, job)

    class ReadsVan(JobTask):
        def before_start(self, task_id, args, kwargs):
            van, related = args
            with shop.sessions() as session:
                session.add(van)
                if related == "argument":
                    kwargs["stop"] = session.scalars(select(Stop).filter_by(van_id=van.id)).one()
                    assert kwargs["stop"].van is van
                else:
                    assert attrgetter(related)(van)

    def add_stop(session: Session, job: Job, van, related, stop=None):
        session.add_all(filter(None, (van, stop)))
        assert van in van.depot.vans
        deadlock_once(session, job)
        van.stops.append(Stop())

    def flush_stop(session: Session, job: Job, van, related):
        session.add(van)
        van.stops.append(Stop())
        session.flush()
        deadlock_once(session, job)

    class HoldsRow(JobTask):
        def before_start(self, task_id, args, kwargs):
            van, related = args
            with shop.sessions() as session:
                session.add(van)
                self.request.row = getattr(van, related) if related else van

    def add_stop_through_request(session: Session, job: Job, van, related):
        deadlock_once(session, job)
        session.add(van)
        row = current_task.request.row
        (row.vans[0] if related else row).stops.append(Stop())

    class KeepsRowAttached(JobTask):
        def before_start(self, task_id, args, kwargs):
            self.request.reader = shop.sessions()
            self.request.reader.add(args[0])
            self.request.reader.expire(args[0], ["labels"])

        def after_return(self, *_):
            self.request.reader.close()

        on_retry = after_return

    def count_labels(session: Session, job: Job, parcel):
        note(session, job.id, f"{len(parcel.labels)} in attempt {job.attempt}")
        deadlock_once(session, job)

    class ReadsRow(JobTask):
        def on_success(self, retval, task_id, args, kwargs):
            with shop.sessions.begin() as session:
                note(session, f"hook-{task_id}", f"as {retval.note}")

    def place(session: Session, job: Job):
        session.add(entry := Entry(job_id=job.id, note="placed"))
        return entry

    def ship(session: Session, entry):
        with shop.sessions.begin() as other:
            other.execute(text("UPDATE ledger SET note = 'cancelled' WHERE note = 'placed'"))
        entry = session.merge(entry)
        note(session, entry.job_id, f"saw {entry.note}")

    def ship_first(session: Session, entries):
        ship(session, entries[0])

    def add_up():
        return {"total": 3}

    job(consume)
    job(consume, "consume_edited", base=Edits)
    job(consume, "consume_signalled")

    @task_prerun.connect(sender=shop.harness.app.tasks["consume_signalled"], weak=False)
    def edit_arguments(task, task_id, args, kwargs, **_):
        Edits.before_start(task, task_id, args, kwargs)

    job(convert, base=Edits)
    for function in fill, add_to_tally, price, mail:
        job(function, base=ReadsBasket)
    job(invoice, base=Reports)
    job(invoice, "invoice_edited", base=EditsAndReports)
    job(pack, base=AddsPacker)
    job(archive, base=AddsFolders)
    job(dispatch, base=ReportsStatus)
    job(turn_pages, base=Edits)
    job(offer, base=AddsConstants)
    job(mail_basket, base=AddsMailer)
    job(count_pickles)
    job(look_up)
    job(upload, base=Attaches)
    job(drain, base=Wraps)
    job(print_labels, base=AddsLabels)
    job(pay, base=Edits)
    job(label, base=ReadsLabels)
    job(label_through_argument, base=PassesLabels)
    job(store, base=ClaimsCrate, retry=())
    job(add_stop, base=ReadsVan, retry=())
    job(flush_stop, base=ReadsVan, retry=())
    job(add_stop_through_request, base=HoldsRow, retry=())
    job(count_labels, base=KeepsRowAttached, policy=Policy(wait=wait_none(), reason="the test cannot wait"))
    job(place, base=ReadsRow)
    job(ship, defer_commits=True)
    job(ship_first, defer_commits=True)
    job(add_up)

    @shop.harness.job(name="refund", shared=False)
    def refund(session: Session):
        SERVICE(session)


def load_parcel(key):
    make_transient_to_detached(parcel := Parcel(id=key))
    return parcel


def load_crate(key, kind=Crate):
    make_transient_to_detached(crate := kind(id=key))
    return crate


def load_van(key):
    make_transient_to_detached(van := Van(id=key, depot_id=key))
    return van


def register():
    register_type(Folder, "folder", lambda folder: str(folder.path), lambda path: Folder(Path(path)))
    register_type(Booklet, "booklet", lambda _: "", lambda _: Booklet())
    register_type(Van, "van", lambda van: van.id, load_van)
    register_type(Pallet, "pallet", lambda pallet: pallet.id, lambda key: load_crate(key, Pallet))
    register_type(Crate, "crate", lambda crate: crate.id, load_crate)
    register_type(Parcel, "parcel", lambda parcel: parcel.id, load_parcel)
    register_type(Document, "document", lambda _: "", lambda _: Document())
    register_type(Currency, "currency", lambda _: "EUR", lambda _: EURO)
    register_type(Basket, "basket", lambda basket: basket.lines, lambda lines: Basket(*lines))


if (app := load(define)) is not None:
    register()
    register_type((Metres, Weight), None, str)
    register_type(Metres | Weight, None, str)
