"""Run Django code as a plain function and as a job, and print what each left behind. `ADAPTER` selects the driver."""

import asyncio
import io
import json
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from threading import Thread
from types import FunctionType, SimpleNamespace
from unittest import TestCase
from unittest.mock import patch

import pytest
from asgiref.sync import sync_to_async
from celery import Celery
from sqlalchemy import text

from harness import Harness, Job
from harness.core.errors import ConfigError, TransactionRefused
from harness.db.errors import DatabaseUnavailable
from harness.transaction.adapters import Adapters
from harness.transaction.django.idle_connection import _Preopened
from harness.transaction.django.proxy import DjangoProxy
from harness.transaction.types import TransactionOptions
from tests.rigs.workers import until
from tests.transaction.backends import DRIVER, Row, harness

from django.db import IntegrityError, close_old_connections, connection, connections  # isort: skip
from django.db.transaction import Atomic, atomic, on_commit, set_autocommit, set_rollback  # isort: skip
from django.dispatch import Signal  # isort: skip
from django.utils import timezone, translation  # isort: skip

SCHEMA = """
CREATE TABLE ledger (id serial PRIMARY KEY, job_id text, task text, note text);
CREATE TABLE log (entry int REFERENCES ledger INITIALLY DEFERRED, note text);
CREATE SCHEMA acme;
CREATE TABLE acme.log (LIKE log)
"""
CASES, CHECKS = {}, {}
seen = []


def case(function):
    CASES[function.__name__] = function
    return function


def check(function):
    """Register a function that has no plain counterpart, and makes its own assertions."""
    CHECKS[function.__name__] = function
    return function


def sql(statement, *parameters, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(statement, parameters or None)
        return cursor.fetchall() if cursor.description else None


def notes(using="default", **conditions):
    return sorted(Row.objects.using(using).filter(**conditions).values_list("note", flat=True))


def in_threads(function, items):
    def run(item):
        try:
            return function(item)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(4) as threads:
        return list(threads.map(run, items))


# Callbacks


def notify(row):
    seen.append(f"{row.pk is not None} {row.note}")


def mark_sent(row):
    notify(row)
    row.task = "sent"
    row.save()


@dataclass(slots=True)
class Cursor:
    page: int = 0

    def __call__(self):
        seen.append(self.page)


def report(state):
    seen.append([state.page, state.query["filter"]["id"]])


@case
def callbacks_in_many_forms(job):
    def pay():
        seen.append(number)

    for number in range(3):
        with atomic():
            on_commit(pay, robust=True)
            on_commit(partial(lambda extra: seen.append([number, extra]), "x"))  # noqa: B023
            on_commit(lambda: [pay() for _ in "ab"])
    [on_commit(lambda: seen.append(letter)) for letter in "ab"]  # noqa: B023


@case
def rollback_copies_only_the_callbacks_of_its_own_block(job):
    lengths = []
    for number in range(20):
        on_commit(partial(seen.append, f"before {number}"))
        with suppress(KeyError), atomic():
            on_commit(partial(seen.append, number))
            with suppress(KeyError), atomic():
                on_commit(partial(seen.append, "inner"))
                lengths.append(len(connection.run_on_commit))
                raise KeyError
            if number % 2:
                raise KeyError
    on_commit(partial(seen.append, lengths))


@case
def callbacks_share_a_list_of_models_that_change(job):
    rows = Row.objects.bulk_create(Row(note=str(number)) for number in range(12))
    for index in range(12):
        with atomic():
            for other in (index, -index):
                on_commit(lambda other=other: notify(rows[other]))
        rows[index].note = "changed"


@case
def callback_passes_on_a_model_that_changes(job):
    row = Row.objects.create(note="new")
    for row.note in ("paid", "shipped"):
        with atomic():
            row.save()
            on_commit(lambda: notify(row))
            on_commit(partial(notify, row))
    row.delete()


@case
def callback_saves_a_model_that_changes(job):
    row = Row.objects.create(note="new")
    on_commit(lambda: mark_sent(row))
    row.note = "paid"
    row.save()


@case
def callback_reads_objects_that_change(job):
    cursor, state = Cursor(), SimpleNamespace(page=0, query={"filter": {"id": 0}})
    for number in range(3):
        cursor.page = state.page = state.query["filter"]["id"] = number
        on_commit(cursor)
        on_commit(lambda: report(state))


@case
def callback_shares_counters(job):
    counts = {"read": 0, "sent": 0}
    for _ in range(3):
        counts["read"] += 1
        on_commit(lambda: counts.update(sent=counts["sent"] + 1))
    on_commit(lambda: seen.append(dict(counts)))


@case
def callback_updates_what_the_handler_updates(job):
    row, counts = Row.objects.create(note="a"), {"n": 0, "page": 1}

    def update():
        counts["n"] += 1
        seen.append(counts["page"])
        row.note += "a"
        Row.objects.bulk_update([row], ["note"])

    on_commit(update)
    counts["n"] += 10
    counts["page"] = 2
    row.note += "aaa"
    row.save()
    on_commit(lambda: seen.append(counts["n"]))


@case
def callback_ignores_a_list_that_changes(job):
    payload = {"id": 7, "lines": [2, 1]}
    on_commit(lambda: seen.append(payload["id"]))
    payload["lines"].sort()


@case
def callback_is_registered_once_for_a_buffer(job):
    pending = []

    def flush():
        seen.extend(pending)
        pending.clear()

    for number in range(3):
        pending.append(number)
        if len(pending) == 1:
            on_commit(flush)


@case
def callback_reads_a_list_that_is_reused(job):
    batch = []
    for number in range(3):
        batch.append(number)
        on_commit(partial(seen.extend, batch))
        batch.clear()


REGION = ContextVar("region", default="none")
current, sent = threading.local(), 0
published = Signal()
published.connect(lambda **_: seen.append(getattr(current, "tenant", "none")), weak=False)


@contextmanager
def in_region(region, language, zone):
    token = REGION.set(region)
    with translation.override(language), timezone.override(zone):
        yield
    REGION.reset(token)


def report_region():
    seen.append([REGION.get(), translation.get_language(), timezone.get_current_timezone_name()])


@case
def callback_sees_the_context_around_its_block(job):
    for region in ("eu", "de", "Europe/Berlin"), ("asia", "ja", "Asia/Tokyo"):
        with in_region(*region), atomic():
            on_commit(report_region)


@case
def callback_misses_the_context_inside_its_block(job):
    with atomic(), in_region("eu", "de", "Europe/Berlin"):
        on_commit(report_region)


@case
def callback_sees_thread_locals_through_a_signal(job):
    on_commit(partial(published.send, None))
    for current.tenant in ("acme", "globex"):
        with atomic():
            on_commit(partial(published.send, None))
    del current.tenant
    on_commit(partial(published.send, None))


@case
def callback_misses_a_later_thread_local(job):
    on_commit(partial(published.send, None))
    current.tenant = "acme"


class Sequence(threading.local):
    last = 0

    def take(self):
        self.last += 1
        return self.last


numbers = Sequence()


@case
def callback_counts_with_a_thread_local(job):
    numbers.last = 0
    on_commit(lambda: numbers.take())
    numbers.take()
    on_commit(lambda: seen.append(numbers.take()))


@case
def callback_gets_an_open_thread_local_client(job):
    current.client = io.StringIO()
    on_commit(lambda: seen.append(current.client.closed))
    current.client.close()
    current.client = io.StringIO()


def count_sent():
    global sent
    sent += 1


@case
def callback_updates_a_global(job):
    global sent
    sent = 0
    on_commit(count_sent)
    sent += 10
    on_commit(count_sent)
    on_commit(lambda: seen.append(sent))


class Request:
    user = "nobody"


tenant, client = "none", None
options, stats, config = {"locale": "en"}, {"seen": 0, "sent": 0}, SimpleNamespace(region="eu")


def report_tenant():
    seen.append(tenant)


@case
def callbacks_read_a_global_in_a_loop(job):
    global tenant
    for tenant in ("acme", "globex"):  # noqa: B007
        with atomic():
            on_commit(lambda: report_tenant())


@case
def callbacks_read_a_global_item_in_a_loop(job):
    for options["locale"] in ("de", "fr"):
        on_commit(lambda: seen.append(options["locale"]))


@case
def callbacks_read_a_global_attribute_in_a_loop(job):
    for config.region in ("us", "ap"):
        on_commit(lambda: seen.append(config.region))


@case
def callbacks_read_a_class_attribute_in_a_loop(job):
    for Request.user in ("ann", "bob"):
        on_commit(lambda: seen.append(Request.user))


def count_in_stats():
    stats["sent"] += 1


@case
def callbacks_use_globals_that_change_harmlessly(job):
    global client, tenant
    stats.update(seen=0, sent=0)
    client, tenant = None, "acme"
    on_commit(lambda: seen.append([tenant, client != ""]))
    client, tenant = object(), "".join(["ac", "me"])
    for _ in range(2):
        on_commit(count_in_stats)
        stats["seen"] += 1
        stats["sent"] += 10
    on_commit(lambda: seen.append(stats["seen"]))


class Mailer:
    status = token = "new"

    def send(self, status):
        self.status = status

    def log_in(self):
        self.token += "+"

    def report(self):
        seen.append(tenant)


mailer = Mailer()
services = sys.modules[__name__]


@contextmanager
def using_tenant(name):
    global tenant
    tenant = name
    yield


@case
def callbacks_read_a_global_in_a_method(job):
    for name in ("acme", "globex"):
        with using_tenant(name):
            on_commit(lambda: mailer.report())


@case
def callbacks_read_a_global_in_another_module(job):
    for services.tenant in ("acme", "globex"):
        on_commit(lambda: services.report_tenant())


def call_with_lazy_imports(function):
    """Call a function in a module of its own, whose lazy imports have not been carried out."""
    module = {name: globals()[name] for name in ("__name__", "on_commit", "seen", "SimpleNamespace")}
    helper = "tests.transaction.django.lazy_helper"
    sys.modules.pop(helper, None)  # Python binds a name of a loaded module at once
    exec(f"lazy from {helper} import read_state\nlazy import json\nlazy import missing_package", module)
    FunctionType(function.__code__, module)()


@case
def callbacks_call_a_lazy_helper_in_a_loop(job):
    def program():
        order = SimpleNamespace()
        for order.state in ("paid", "shipped"):
            on_commit(lambda: seen.append(read_state(order)))  # noqa: F821

    call_with_lazy_imports(program)


@case
def handler_is_first_to_use_a_callbacks_lazy_import(job):
    def program():
        on_commit(lambda: json.dumps(1) or missing_package)  # noqa: F821
        json.dumps(2)

    call_with_lazy_imports(program)


@case
def callbacks_only_share_names_with_globals(job):
    order = SimpleNamespace(status="paid")
    options["rates"], mailer.status, mailer.token = 1, "new", "new"
    on_commit(lambda: options.pop("rates", None))
    on_commit(lambda: mailer.send(order.status))
    on_commit(lambda: (mailer.log_in(), seen.append(bool(mailer.token))))
    options["rates"] = 2
    mailer.send("audit")
    mailer.log_in()


def refresh_flags():
    global flags
    flags = [*flags, "on"]


flags, scheduled = ["on"], [refresh_flags]


@case
def another_thread_refreshes_a_global(job):
    is_due = threading.Event()
    scheduler = Thread(target=lambda: is_due.wait(60) and scheduled[0]())
    scheduler.start()
    on_commit(lambda: seen.append(flags[0]))
    is_due.set()
    scheduler.join()


@case
def callbacks_read_a_global_that_a_method_updates(job):
    for locale in ("de", "fr"):
        options.update(locale=locale)
        on_commit(lambda: seen.append(options["locale"]))


@harness.job
def add_row():
    Row.objects.create(note="inner")


@case
def caller_goes_on_after_a_job(job):
    with atomic():
        add_row.apply(throw=True)
        sql("RESET ALL")
    with atomic():
        add_row.apply(throw=True)
        if job is PLAIN:
            sql("TRUNCATE core.tripwires")


def flush_ids():
    seen.extend(current.ids)
    del current.ids


@case
def callback_is_registered_once_for_a_thread_local(job):
    for number in range(3):
        current.ids = (*getattr(current, "ids", ()), number)
        if len(current.ids) == 1:
            on_commit(flush_ids)


@case
def callback_drains_a_thread_local_with_vars(job):
    for number in range(3):
        current.ids = (*getattr(current, "ids", ()), number)
        if len(current.ids) == 1:
            on_commit(lambda: seen.extend(vars(current).pop("ids")))


@case
def callback_drains_a_thread_local_with_delattr(job):
    for number in range(3):
        current.ids = (*getattr(current, "ids", ()), number)
        if len(current.ids) == 1:
            on_commit(lambda: (seen.extend(current.ids), delattr(current, "ids")))


@case
def callback_reads_the_variable_of_an_except_clause(job):
    try:
        raise ValueError("declined")
    except ValueError as error:  # noqa: F841
        on_commit(lambda: seen.append(str(error)))  # noqa: F821


@case
def callback_saves_a_new_model(job):
    row = Row(note="new")
    on_commit(lambda: mark_sent(row))


@case
def callback_is_the_save_method_of_a_model_that_changes(job):
    row = Row.objects.create(note="new")
    on_commit(row.save)
    row.note = "paid"
    row.save()


@case
def callback_is_not_callable(job):
    with pytest.raises(TypeError) as raised:
        on_commit(None)
    seen.append(str(raised.value))


@case
def callback_is_registered_through_the_class(job):
    wrapper = connections["default"]
    type(wrapper).on_commit(wrapper, lambda: seen.append(notes("other")))


# Blocks


@case
def queries_after_a_swallowed_error(job):
    with suppress(IntegrityError):
        Row.objects.create(pk=Row.objects.get().pk)
    seen.append(notes())


@harness.job
def leave_block_open():
    atomic().__enter__()
    Row.objects.create(note="new")


@check
def job_that_leaves_a_block_open_is_rolled_back():
    with pytest.raises(TransactionRefused, match="without leaving an atomic"):
        leave_block_open.apply(throw=True)
    assert (connection.in_atomic_block, notes()) == (False, ["old"])


@check
def worker_rejects_a_job_inside_an_open_block():
    transaction = harness.adapters.create_transaction(harness.database, TransactionOptions("pay"))
    with atomic(), pytest.raises(TransactionRefused, match=r"Job pay cannot commit.*already open"):
        transaction.run(partial(seen.append, "ran"))
    assert seen == []


@contextmanager
def without_autocommit():
    set_autocommit(False)
    try:
        yield
    finally:
        connection.rollback()
        set_autocommit(True)


@check
def job_commits_if_autocommit_is_off():
    with without_autocommit():
        add_row.apply(throw=True)
        assert (connection.get_autocommit(), notes("other")) == (False, ["inner", "old"])


@check
def eager_job_commits_after_a_read_without_autocommit():
    with without_autocommit():
        assert notes() == ["old"]
        add_row.apply(throw=True)
        assert notes("other") == ["inner", "old"]


@check
def eager_job_joins_a_manual_transaction():
    for end, expected in (connection.rollback, ["old"]), (connection.commit, ["caller", "inner", "old"]):
        with without_autocommit():
            Row.objects.create(note="caller")
            add_row.apply(task_id="manual", throw=True)
            assert (notes(), notes("other")) == (["caller", "inner", "old"], ["old"])
            end()
        assert notes("other") == expected


@check
def commit_of_a_block_that_is_marked_for_rollback_raises():
    with closing(DjangoProxy(connections["default"])) as proxy:
        proxy.cursor().execute("DELETE FROM ledger")
        set_rollback(True)
        with pytest.raises(TransactionRefused, match="marked the job's transaction for rollback"):
            proxy.commit()
    assert notes() == ["old"]


@check
def closed_connection_is_an_outage_and_is_replaced():
    connection.connection.close()
    with pytest.raises(DatabaseUnavailable):
        add_row.apply(throw=True)
    add_row.apply(throw=True)
    assert notes() == ["inner", "old"]


@check
def failed_callback_of_a_library_does_not_fail_the_commit():
    def enter(block, original=Atomic.__enter__):
        original(block)
        if len(connection.atomic_blocks) == 1:
            on_commit(lambda: {}["cache is down"])

    with patch.object(Atomic, "__enter__", enter), patch("harness.transaction.callbacks.log") as log:
        add_row.apply(throw=True)
    assert notes("other") == ["inner", "old"]
    assert log.error.call_args.kwargs["exc_info"].args == ("cache is down",)


without_base_class = Harness(Celery(broker="memory://", set_as_current=False), database="django")


@without_base_class.job(shared=False)
async def add_row_asynchronously(fails: bool):
    await Row.objects.acreate(note=f"fails={fails}")
    if fails:
        raise KeyError


@check
def async_orm_writes_in_the_jobs_transaction():
    with pytest.raises(KeyError):
        add_row_asynchronously.apply([True], throw=True)
    add_row_asynchronously.apply([False], throw=True)
    assert notes() == ["fails=False", "old"]


@check
def interrupted_cleanup_of_a_cancelled_task_is_logged():
    calls = []

    async def hold_lease():
        try:
            await asyncio.Event().wait()
        finally:
            await sync_to_async(calls.append)("first")
            await sync_to_async(calls.append)("second")

    @harness.job(shared=False)
    async def cancel_without_waiting():
        task = asyncio.create_task(hold_lease())
        await asyncio.sleep(0)
        task.cancel()

    with TestCase().assertLogs("harness", "WARNING") as logs:
        cancel_without_waiting.apply(throw=True)
    assert calls == ["first"]
    assert "did not await a task that it cancelled" in logs.output[0]


@check
def abandoned_task_fails_its_job():
    tasks, sent = [], []

    async def transfer():
        try:
            await Row.objects.acreate(note="debit")
            await Row.objects.acreate(note="credit")
        finally:
            await asyncio.wait_for(Row.objects.acreate(note="cleanup"), 60)

    async def notify():
        await sync_to_async(sent.append)("receipt")

    @without_base_class.job(shared=False)
    async def abandon():
        await Row.objects.acreate(note="handler")
        tasks.extend(map(asyncio.create_task, [transfer(), notify(), Row.objects.acreate(note="audit")]))

    with pytest.raises(TransactionRefused, match="had to be cancelled"):
        abandon.apply(throw=True)
    assert notes() == ["old"]
    assert sent == ["receipt"]


# Settings and temporary tables

SHOW = "SELECT coalesce(current_setting('app.tenant', true), '')"


@case
def sets_locally_in_many_forms(job):
    for statement, *parameters in (
        ("/* a */ set local app.tenant = 'a'",),
        ("SELECT pg_catalog.set_config('app.tenant', 'b', 1::boolean)",),
        ("SELECT set_config(%s::varchar(20), %s, %s)", "app.tenant", "c", True),
        ("SET LOCAL ROLE pg_monitor; SET LOCAL TIME ZONE 'Asia/Tokyo'; SET LOCAL search_path TO acme",),
    ):
        with atomic():
            sql(statement, *parameters)
        seen.append(sql(f"{SHOW}, current_user = session_user, current_setting('timezone'), current_schema()"))
    with atomic(), connection.cursor() as cursor:
        cursor.callproc("set_config", ["app.tenant", "d", True])
    seen.append(sql(SHOW))


@case
def sets_computed_names_for_the_session(job):
    with atomic():
        sql("SELECT set_config('app.' || name, 'a', false) FROM unnest(ARRAY['tenant']) name")
    seen.append(sql(SHOW))


@case
def closes_with_a_search_path(job):
    sql("SET search_path TO acme")
    connection.close()
    sql("INSERT INTO log VALUES (NULL, 'for no tenant')")


@case
def switches_off_autocommit(job):
    set_autocommit(False)
    set_autocommit(True)


@case
def keeps_a_temporary_table_for_the_whole_transaction(job):
    with atomic() if job is PLAIN else nullcontext():
        sql("CREATE TEMP TABLE staged ON COMMIT DROP AS SELECT 1 AS n")
        Row.objects.bulk_create([Row(note="a")])
        seen.append(sql("SELECT n FROM staged"))


@case
def fills_a_temporary_table_outside_a_block(job):
    with atomic() if job is PLAIN else nullcontext():
        sql("CREATE TEMP TABLE filled (n int) ON COMMIT DELETE ROWS")
        sql("INSERT INTO filled VALUES (1)")
        with atomic():
            Row.objects.create(note="a")
        seen.append(sql("SELECT n FROM filled"))
    sql("DROP TABLE filled")


# The harness's own connections


def ask(database, query):
    with database.begin() as session:
        return session.scalar(text(query))


@contextmanager
def own_database():
    database = Adapters(django_alias="other").create_database()
    try:
        yield database
    finally:
        database.dispose()


@check
def unusable_alias_is_rejected():
    with pytest.raises(ConfigError, match="'django:missing' must name one of DATABASES: default, other"):
        Adapters(django_alias="missing").create_database()
    with patch.object(connections["other"], "vendor", "sqlite"), pytest.raises(ConfigError, match="got sqlite"):
        Adapters(django_alias="other").create_database()


@check
def own_connection_assumes_the_role():
    with patch.dict(connections["other"].settings_dict["OPTIONS"], assume_role="pg_monitor"), own_database() as own:
        assert [ask(own, "SELECT current_user") for _ in range(2)] == ["pg_monitor"] * 2


@check
def own_connection_follows_a_switch_of_database():
    settings = connections["other"].settings_dict
    with own_database() as own:
        assert ask(own, "SELECT current_database()") == settings["NAME"]
        with patch.dict(settings, NAME="postgres"):
            assert ask(own, "SELECT current_database()") == "postgres"


@check
def spare_connection_is_not_reused_after_a_switch_of_database():
    with closing(connections.create_connection("other")) as wrapper:
        with _Preopened.of(wrapper).use(wrapper) as preopened:
            assert not preopened.closed
        with patch.dict(wrapper.settings_dict, NAME="postgres"):
            wrapper.connect()
        assert wrapper.connection.info.dbname == "postgres"
        until(lambda: preopened.closed)


# Other connections


def copy_row():
    with connection.cursor() as cursor:
        if DRIVER == "psycopg2":
            cursor.copy_expert("COPY ledger (note) FROM STDIN", io.StringIO("copied\n"))
            return
        with cursor.copy("COPY ledger (note) FROM STDIN") as copy:
            copy.write("copied\n")


@case
def reads_other_rows_elsewhere(job):
    Row.objects.create(note="it's $$ 100%")
    seen.append(notes("other", note__startswith="o"))
    seen.append(notes("other", note="it's $$ 99%"))


@case
def reads_updated_row_elsewhere(job):
    Row.objects.update(note="changed")
    seen.append(notes("other"))


@case
def reads_copied_row_elsewhere(job):
    copy_row()
    seen.append(notes("other"))


@case
def writes_under_a_lock_elsewhere(job):
    with atomic("other"):
        sql("SELECT pg_advisory_xact_lock(7)", using="other")
        Row.objects.create(note="a")


@case
def writes_after_a_lock_elsewhere(job):
    with atomic("other"):
        sql("SELECT pg_advisory_xact_lock(7)", using="other")
    Row.objects.create(note="a")


@case
def threads_lock_other_rows(job):
    def lock(_):
        with atomic():
            Row.objects.select_for_update().get(job_id="old")
        return notes(job_id="old")

    Row.objects.create(note="new")
    seen.extend(in_threads(lock, range(10)))


@case
def threads_read_new_rows(job):
    Row.objects.create(note="new")
    thread = Thread(target=lambda: (seen.append(notes()), connections.close_all()))
    thread.start()
    thread.join()


@case
def threads_update_new_rows(job):
    row = Row.objects.create(note="new")
    in_threads(lambda key: Row.objects.filter(pk=key).update(note="done"), [row.pk])


@case
def threads_wait_for_changed_rows(job):
    Row.objects.update(note="running")
    in_threads(atomic(lambda _: list(Row.objects.select_for_update())), [1])


# job.outside_transaction()


@case
def outside_changes_the_jobs_rows(job):
    Row.objects.update(note="running")
    row = Row.objects.create(note="new")
    with job.outside_transaction():
        Row.objects.filter(job_id="old").update(task="50%")
        Row.objects.filter(pk=row.pk).update(task="60%")
        Row.objects.update_or_create(pk=row.pk, defaults={"note": "updated"})
        sql("INSERT INTO log VALUES (%s, 'refers to it')", row.pk)


@case
def outside_refers_to_a_locked_row(job):
    with atomic():
        row = Row.objects.select_for_update().get()
        with job.outside_transaction():
            sql("INSERT INTO log VALUES (%s, 'refers to it')", row.pk)


@case
def outside_catches_an_error(job):
    Row.objects.create(note="new")
    with job.outside_transaction(), suppress(IntegrityError):
        Row.objects.create(pk=Row.objects.get(job_id="old").pk)


@case
def outside_rolls_back_a_change_to_the_jobs_rows(job):
    Row.objects.update(note="running")
    with job.outside_transaction(), suppress(KeyError), atomic():
        Row.objects.update(note="undone")
        raise KeyError


@case
def outside_keeps_the_tenant(job):
    sql("SET search_path TO acme, public")
    sql("SELECT set_config(%s, %s, false)", "app.tenant", "acme")
    with job.outside_transaction():
        sql("INSERT INTO log VALUES (NULL, current_setting('app.tenant', true))")


@case
def outside_builds_an_index(job):
    Row.objects.create(note="new")
    with job.outside_transaction():
        sql("CREATE INDEX CONCURRENTLY ON acme.log (note)")


@harness.job
def write_outside(job: Job, through_earlier_cursor: bool = False):
    with connection.cursor() as earlier, job.outside_transaction():
        (earlier.execute if through_earlier_cursor else sql)("INSERT INTO ledger (note) VALUES ('outside')")


@check
def outside_rejects_a_cursor_of_the_job():
    with pytest.raises(TransactionRefused, match="wrote through the job's own connection"):
        write_outside.apply([True], throw=True)
    assert notes() == ["old"]


@check
def outside_stays_in_the_transaction_of_an_eager_caller():
    with atomic():
        write_outside.apply(throw=True)
        assert (notes(), notes("other")) == (["old", "outside"], ["old"])


@check
def outside_gets_the_tenant_of_django_tenants():
    wrapper = connections["default"]
    with (
        patch.object(wrapper, "tenant", "acme", create=True),
        patch.object(type(wrapper), "set_tenant", lambda *call: seen.append(call), create=True),
    ):
        write_outside.apply(throw=True)
    assert [(each is wrapper, tenant) for each, tenant in seen] == [(False, "acme")]


@check
def request_works_after_the_connection_dropped_before_the_notification():
    def drop():
        with closing(connections.create_connection("default")) as other, other.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(%s, 30000)", [pid])

    with patch.dict(connection.settings_dict, CONN_MAX_AGE=None), patch("harness.transaction.notify._last_sent", {}):
        connection.close()
        [(pid,)] = sql("SELECT pg_backend_pid()")
        with atomic():
            on_commit(drop)
            job_id = harness.enqueue(connection, run_case, "unused").job_id
        close_old_connections()  # as at the end of a request
        assert sql("DELETE FROM core.inbox WHERE job_id = %s RETURNING 1", job_id) == [(1,)]
    connection.close()


PLAIN = SimpleNamespace(outside_transaction=nullcontext)


def run(function):
    """Return the error and the data that a call leaves."""
    sql("DELETE FROM public.log; DELETE FROM acme.log; DELETE FROM ledger")
    Row.objects.create(job_id="old", note="old")
    seen.clear()
    vars(current).clear()
    error = ""
    try:
        function()
    except Exception as raised:
        error = f"{type(raised).__name__}: {raised}"
        if function in CHECKS.values():
            error = traceback.format_exc()
    sql("RESET ALL")
    queries = "job_id, task, note FROM ledger", "note FROM public.log", "note FROM acme.log"
    return {"error": error, "data": [list(seen), *(sql(f"SELECT {query} ORDER BY note") for query in queries)]}


@harness.job
def run_case(job: Job, name: str):
    CASES[name](job)


if __name__ == "__main__":
    sql(SCHEMA)
    results = {}
    for name, function in CASES.items():
        results[name] = run(partial(function, PLAIN)), run(partial(run_case.apply, [name], throw=True))
    results |= {name: run(function)["error"] for name, function in CHECKS.items()}
    print(json.dumps(results))
