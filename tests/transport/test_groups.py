"""A group's messages share their commits, and nothing else about sending it changes."""

import subprocess
import sys
import time
from contextlib import closing, suppress

import pytest
from celery import group, signals
from kombu.exceptions import EncodeError, OperationalError

from harness.brokers import group_batch
from harness.core import failpoints
from harness.db.errors import DatabaseUnavailable
from tests.rigs.proxy import Proxy
from tests.rigs.workers import until
from tests.transport.site import Site

QUICK = {"max_retries": 2, "interval_start": 0, "interval_step": 0}
#: Sends a group whose generator continues while the commit of its first tasks waits for another greenlet.
GREEN_SENDER = """
from gevent import monkey, spawn_later
monkey.patch_all()

import sys, threading, time
from celery import Celery, group
from harness import Harness
from harness.core import failpoints

app = Celery("tests", broker="harness://")
harness = Harness(app, database_url=sys.argv[1], service="tests")
storing = threading.Event()
released = threading.Event()

def watch(point, job_id):
    if point == "send written":
        storing.set()
        released.wait()

def tasks():
    yield from (app.signature("early") for _ in range(5))
    while not storing.is_set():
        time.sleep(0.01)
    spawn_later(0.2, released.set)
    yield app.signature("early")

failpoints.watcher = watch
spawn_later(5, released.set)  # on a slow machine, the sender itself may store the first tasks
group(tasks(), app=app).delay()
"""


@pytest.fixture
def no_pause(monkeypatch):
    monkeypatch.setattr(group_batch, "PAUSE", 5.0)


def build(site, values):
    return group((site.app.signature("early", [value], ignore_result=True) for value in values), app=site.app)


def fail_sends(monkeypatch, count):
    """Make the next `count` transactions of a sender fail, and return the list of all its attempts."""
    attempts = []

    def watch(point, job_id):
        if point == "send written":
            attempts.append(point)
            if len(attempts) <= count:
                raise DatabaseUnavailable("as planned")

    monkeypatch.setattr(failpoints, "watcher", watch)
    return attempts


def test_group_is_stored_in_order_and_in_batches(site, no_pause, monkeypatch):
    monkeypatch.setattr(group_batch, "MOST_MESSAGES", 10)
    sent = build(site, range(25)).delay()
    rows = site.state.sql("SELECT xid::text, convert_from(headers, 'UTF8')::json ->> 'id' FROM core.inbox ORDER BY id")
    assert [task_id for _, task_id in rows] == [each.id for each in sent.results]
    assert len({xid for xid, _ in rows}) == 3


def test_receiver_of_after_task_publish_finds_its_task_stored(site):
    seen = []

    def note(signal, **_):
        seen.append((signal.name, site.count()))

    for signal in (signals.before_task_publish, signals.after_task_publish):
        signal.connect(note)
    try:
        build(site, range(2)).delay()
    finally:
        for signal in (signals.before_task_publish, signals.after_task_publish):
            signal.disconnect(note)
    assert seen == [
        (f"{name}_task_publish", n) for name, n in [("before", 0), ("after", 1), ("before", 1), ("after", 2)]
    ]


def test_batch_is_retried_by_the_publish_policy(site, no_pause, monkeypatch):
    fail_sends(monkeypatch, 3)  # the transport itself tries twice each time
    build(site, range(3)).apply_async(retry_policy=QUICK)
    assert site.count() == 3


@pytest.mark.parametrize("options", [{"retry_policy": QUICK}, {"retry": False}], ids=str)
def test_batch_fails_as_a_single_send_does(site, no_pause, monkeypatch, options):
    alone = fail_sends(monkeypatch, 100)
    with pytest.raises(OperationalError):
        site.send("early", ignore_result=True, **options)
    together = fail_sends(monkeypatch, 100)
    with pytest.raises(OperationalError):
        build(site, range(3)).apply_async(**options)
    assert (together, site.count()) == (alone, 0)


@pytest.mark.parametrize("size", [3, 6])
def test_group_that_follows_a_task_survives_a_failed_commit(site, no_pause, monkeypatch, size):
    """Celery retries each of a callback's messages by itself."""
    monkeypatch.setattr(group_batch, "MOST_MESSAGES", 3)
    fail_sends(monkeypatch, 2)
    as_callback = getattr(site.app.amqp, "_retry_publish", lambda publish, **options: publish(**options))
    as_callback(build(site, range(size)).apply_async, retry_policy=QUICK)
    assert site.count() == size


def test_task_class_that_repeats_a_failed_send_loses_no_other_task(site, no_pause, monkeypatch):
    class Persistent(site.app.Task):
        def apply_async(self, *args, **options):
            while True:
                with suppress(OperationalError):
                    return super().apply_async(*args, **options)

    @site.app.task(base=Persistent, shared=False)
    def persistent(): ...

    monkeypatch.setattr(group_batch, "MOST_MESSAGES", 3)
    fail_sends(monkeypatch, 6)
    group([persistent.s() for _ in range(5)], app=site.app).apply_async(retry_policy=QUICK)
    assert site.count() == 5


def test_tasks_before_one_that_cannot_be_serialised_are_sent(site, no_pause):
    with pytest.raises(EncodeError):
        build(site, [1, 2, object(), 4]).delay()
    assert site.count() == 2


def test_generator_may_wait_for_the_tasks_that_it_has_yielded(site):
    def values():
        yield from range(5)
        until(site.count)
        yield 5

    build(site, values()).delay()
    assert site.count() == 6


def test_steady_generator_does_not_hold_back_its_first_tasks(site):
    def values():
        while not site.count():
            yield 0
            time.sleep(0.02)

    build(site, values()).delay()
    assert site.state.sql("SELECT count(*) FROM core.inbox GROUP BY xid::text ORDER BY 1 DESC")[0][0] < 100


def test_slow_generator_does_not_block_other_greenlets(site):
    subprocess.run([sys.executable, "-c", GREEN_SENDER, site.url], check=True, timeout=120)
    assert site.count() == 6


def test_batch_whose_commit_has_no_reply_is_stored_once(database, tmp_path, no_pause):
    with closing(Proxy(database)) as proxy, closing(Site(database, tmp_path, proxy.url)) as site:
        cut = proxy.cut("send_rows('", forward=True)
        build(site, range(3)).delay()
        assert (cut.done.is_set(), site.count()) == (True, 3)


@pytest.mark.parametrize("driver", ["psycopg2", "psycopg"])
def test_running_processes_fall_back_if_the_functions_go(database, tmp_path, driver):
    with closing(Site(database, tmp_path, f"postgresql+{driver}://{database.partition('://')[2]}")) as site:
        site.start()
        for _ in ("with the functions", "without"):
            sent = [site.send(task) for task in ("early", "late", "credit")]
            sent += [each.id for each in build(site, range(2)).delay().results]
            site.drain()
            assert [len(site.wait(each)) for each in sent] == [1] * 5
            for name in ("search_lanes", "lease_rows", "delete_messages", "send_rows"):
                site.state.sql(f"DROP FUNCTION IF EXISTS core.{name}")
