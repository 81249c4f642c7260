"""Programs that use django-tenants, django-lifecycle, log handlers, threads and other databases, on psycopg 3."""

import logging
import os
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, copy_context
from logging.handlers import QueueHandler, QueueListener
from pathlib import Path

import django
from django.conf import settings
from sqlalchemy import make_url

from harness import Permanent
from tests.transaction.libraries.twins import Twins, say

url = make_url(os.environ["DATABASE_URL"])
login = {"NAME": url.database, "USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
settings.configure(
    DATABASES={
        "default": {"ENGINE": "django_tenants.postgresql_backend", **login},
        "replica": {"ENGINE": "django.db.backends.postgresql", **login},
        "file": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path(os.environ["SAID"]).with_name("export.db")},
        "memory": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    },
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    INSTALLED_APPS=["django_tenants", "django.contrib.contenttypes"],
    SHARED_APPS=["django_tenants"],
    TENANT_APPS=["django.contrib.contenttypes"],
    TENANT_MODEL="tenants.Client",
)
django.setup()

from django.db import connection, connections, models  # noqa: E402
from django.db.transaction import atomic, on_commit  # noqa: E402
from django_lifecycle import AFTER_UPDATE, LifecycleModel, hook  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402

SCHEMA = """
CREATE TABLE orders (id serial PRIMARY KEY, status text, note text);
CREATE SCHEMA acme; CREATE TABLE acme.customers AS SELECT 'ann' AS name;
CREATE SCHEMA globex; CREATE TABLE globex.customers AS SELECT 'gus' AS name
"""


def sql(statement, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall() if cursor.description else None


def take_rows():
    sql("DELETE FROM orders")
    return sorted(note for (note,) in sql("DELETE FROM ledger RETURNING note"))


twins = Twins(take_rows, database="django")
app, program = twins.app, twins.program


@app.task(name="prepare")
def prepare():
    sql(SCHEMA)
    old_listener.start()


class Entry(models.Model):
    note = models.TextField()

    class Meta:
        app_label, db_table = "tests", "ledger"


def write(note):
    Entry.objects.create(note=note)


# django-tenants


def mail_customers():
    say(connection.schema_name, sql("SELECT name FROM customers"))


@program
def mails_each_tenant(job):
    for schema in "acme", "globex":
        with schema_context(schema), atomic():
            on_commit(mail_customers)
        with schema_context(schema):
            on_commit(mail_customers, robust=True)
    on_commit(lambda: say(connection.schema_name))


@program
def switches_tenant_inside_a_block(job):
    with schema_context("acme"), atomic(), schema_context("globex"):
        on_commit(mail_customers)


@program
def keeps_its_tenant_after_a_checkpoint(job):
    with schema_context("acme"):
        on_commit(mail_customers)
    with schema_context("globex"):
        if job:
            job.checkpoint(1)
        mail_customers()


# django-lifecycle


class Order(LifecycleModel):
    status = models.TextField(default="new")
    note = models.TextField(default="")

    class Meta:
        app_label, db_table = "tests", "orders"

    @hook(AFTER_UPDATE, when="status", was="new", is_now="paid")
    def credit(self):
        write("credit")


class MailedOrder(Order):
    class Meta:
        app_label, proxy = "tests", True

    @hook(AFTER_UPDATE, when="status", has_changed=True, on_commit=True)
    def mail(self):
        say(self.initial_value("status"), self.status, self.has_changed("status"))


class LoggedOrder(Order):
    class Meta:
        app_label, proxy = "tests", True

    @hook(AFTER_UPDATE, when="status", has_changed=True, on_commit=True)
    def log(self):
        Entry(note=f"was {self.initial_value('status')}").save()


def save(order, **fields):
    vars(order).update(fields)
    order.save()


@program
def saves_twice(job):
    order = Order.objects.get(pk=Order.objects.create().pk)
    save(order, status="paid")
    save(order, note="thanks")


@program
def saves_twice_in_one_block(job):
    order = MailedOrder.objects.create()
    with atomic():
        save(order, status="paid")
        save(order, note="thanks")
    save(order, note="again")


@program
def saves_again_after_a_rollback(job):
    order = Order.objects.create()
    with suppress(KeyError), atomic():
        save(order, status="paid")
        raise KeyError
    with atomic(), suppress(KeyError), atomic():
        order.save()
        raise KeyError
    order.save()


@program
def saves_in_a_block_without_a_savepoint(job):
    order = Order.objects.create()
    with atomic(savepoint=False):
        save(order, status="paid")
    order.save()


@program
def has_a_hook_on_commit(job):
    order = MailedOrder.objects.create()
    for status in "paid", "paid", "shipped":
        save(order, status=status)
    if job:
        job.checkpoint(1)
    save(order, note="no change of status")


@program
def has_a_hook_on_commit_that_saves(job):
    order = LoggedOrder.objects.create()
    for status in "paid", "shipped":
        save(order, status=status)


# Many objects


@program
def mails_a_large_batch_and_changes_it(job):
    entries = Entry.objects.bulk_create(Entry(note="first") for _ in range(3000))
    on_commit(lambda: say(sorted({entry.note for entry in entries})))
    for entry in entries:
        entry.note = "second"
    sql("DELETE FROM ledger")


@program
def mails_in_a_long_loop(job):
    rows = [{"tags": ["new"], "state": 0} for _ in range(600)]
    for index in range(100, 600):
        rows[index]["tags"][0] = "done"
        on_commit(lambda index=index: index % 100 or say(rows[index]["tags"]))


# Thread-locals

current = threading.local()


class Meter:
    def flush(self):
        say(current.usage)
        current.usage = 0

    def clear(self):
        say(current.usage)
        current.usage = None

    def delete(self):
        say(current.usage)
        del current.usage

    def forget_user(self):
        say(current.user)
        del current.user

    def sign_off(self):
        say(current.user)
        current.user = None

    def sign_on(self, user):
        current.user = int(user)
        say(current.user)


meter = Meter()


@program
def resets_a_counter_in_a_helper(job):
    current.usage = 0
    for amount in 1, 10, 100:
        current.usage += amount
        on_commit(lambda: meter.flush(), robust=True)


def count_usage(reset):
    current.usage = None
    for amount in 1, 10, 100:
        current.usage = (getattr(current, "usage", None) or 0) + amount
        on_commit(reset, robust=True)


@program
def clears_a_counter_in_a_helper(job):
    count_usage(lambda: meter.clear())


@program
def clears_a_counter_in_a_helper_and_at_the_end(job):
    count_usage(lambda: meter.clear())
    current.usage = None


@program
def deletes_a_counter_in_a_helper(job):
    count_usage(lambda: meter.delete())


@program
def zeroes_a_numeric_id_in_a_helper(job):
    for current.usage in 1, 2, 3:
        on_commit(lambda: meter.flush())


@program
def deletes_a_numeric_id_in_a_helper(job):
    for current.user in 1, 2, 3:
        on_commit(lambda: meter.forget_user())


@program
def uses_a_numeric_id_between_callbacks_and_in_its_log(job):
    handler = logging.Handler()
    handler.addFilter(lambda record: getattr(current, "user", None) and False)
    for current.user in 1, 1, 2:
        on_commit(lambda: None)
        write(str(current.user))
        on_commit(lambda: meter.sign_off())
        get_logger(handler).info("signed off")


@program
def fails_after_a_callback_with_a_current_user(job):
    current.user = 7
    on_commit(lambda: None)
    raise Permanent("no")


@program
def lists_the_types_of_thread_local_keys(job):
    say(sorted({type(key).__name__ for key in vars(current)}))


@program
def clears_the_user_in_a_helper(job):
    for current.user in "ann", "bob", "cy":
        on_commit(lambda: meter.sign_off())


@program
def clears_a_numeric_id_in_a_helper(job):
    for current.user in 1, 2, 3:
        on_commit(lambda: meter.sign_off())


@program
def clears_a_numeric_id_in_a_helper_and_at_the_end(job):
    current.user = 7
    on_commit(lambda: meter.sign_off())
    current.user = None


@program
def sets_the_same_numeric_id_in_a_helper(job):
    for current.user in 50_001, 50_002:
        user = str(current.user)
        on_commit(lambda user=user: meter.sign_on(user))


# Log handlers


class DatabaseHandler(logging.Handler):
    def emit(self, record):
        write(record.getMessage())
        if threading.current_thread() is not threading.main_thread():
            connection.close()


def get_logger(handler):
    logger = logging.Logger("shop")
    logger.addHandler(handler)
    return logger


log = get_logger(DatabaseHandler())
old_listener = QueueListener(queue.Queue(), DatabaseHandler())


def in_thread(function, *arguments):
    def run():
        try:
            function(*arguments)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(run).result()


@program
def logs_in_a_thread(job):
    write("order")
    in_thread(log.info, "fetched")


@program
def logs_through_a_listener(job):
    with QueueListener(queue.Queue(), DatabaseHandler()) as listener:
        get_logger(QueueHandler(listener.queue)).info("fetched")


@program
def logs_through_an_older_listener(job):
    get_logger(QueueHandler(old_listener.queue)).info("fetched")
    old_listener.queue.join()


@program
def logs_an_error_and_fails(job):
    try:
        int("declined")
    except ValueError:
        log.exception("failed")
        raise


# Threads

shared_pool = ThreadPoolExecutor(1)
REQUEST = ContextVar("request", default="none")


@program
def writes_in_a_copied_context(job):
    in_thread(copy_context().run, write, "tool")


@program
def reads_in_a_copied_context(job):
    in_thread(copy_context().run, lambda: say(Order.objects.count()))


@program
def starts_the_shared_pool(job):
    with REQUEST.set("first"):
        say(shared_pool.submit(REQUEST.get).result())


@program
def writes_in_the_shared_pool(job):
    shared_pool.submit(write, "pool").result()


@program
def sends_in_the_shared_pool(job):
    shared_pool.submit(app.send_task, "celery.accumulate").result()


# Other databases


@program
def iterates_over_a_replica_after_a_write(job):
    write("order")
    say(len(list(Entry.objects.using("replica").iterator())))


@program
def iterates_over_another_table_of_a_replica(job):
    write("order")
    say(len(list(Order.objects.using("replica").iterator())))


def export(using):
    sql("CREATE TABLE IF NOT EXISTS export (id integer PRIMARY KEY)", using)
    sql("REPLACE INTO export VALUES (1)", using)
    say(sql("SELECT id FROM export", using))


@program
def builds_a_sqlite_file(job):
    export("file")


@program
def computes_in_sqlite(job):
    export("memory")


@program
def uses_the_cursor_of_psycopg(job):
    note = "it's 100%; COMMIT"
    with connection.cursor() as cursor:
        cursor.execute(t"INSERT INTO ledger (note) VALUES ({note})")
        cursor.execute("SELECT 1; SELECT 2")
        say(cursor.fetchone())
