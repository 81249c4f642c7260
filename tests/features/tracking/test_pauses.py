"""A paused plain task waits in PostgreSQL, and runs once after the pause with its original message."""

import os
import signal

import pytest
from celery import Celery
from sqlalchemy import text

from harness import Harness
from harness.ops.jobs.steer import What, pause, resume
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until


@pytest.fixture
def operator(database):
    harness = Harness(Celery("shop", broker="memory://", set_as_current=False), database_url=database, sentry=False)
    for name in ("early", "late", "auto", "untracked"):
        harness.app.task(name=name, shared=False)(hold)
    yield harness
    harness.close()


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as made:
        yield made


def hold(operator, name, what=What.job, **options):
    pause(operator, what, name, reason="the mail server is down", actor="ops", **options)


def held(shop):
    return sorted(row.job_id for row in shop.state.sql("SELECT job_id FROM core.inbox WHERE relay_error = 'paused'"))


def test_paused_tasks_survive_their_worker_and_run_once(operator, broker_url, database, tmp_path):
    for name in ("early", "late", "untracked"):
        hold(operator, name)
    with Shop(broker_url, database, tmp_path) as shop:
        worker = shop.start()
        results = [
            shop.send("early", "write", kwargs={"name": "Zoë"}, compression="zlib"),
            shop.send("late", "write", task="late", countdown=0.5),
            shop.send("untracked", "write", task="untracked"),
        ]
        chained = (shop.client.signature("early", ["write"]) | shop.client.signature("auto", immutable=True)).delay()
        shop.send("twice", "write")
        shop.send("twice", "write")
        until(shop.send("other", "write", task="auto").successful)
        until(lambda: len(held(shop)) == 6)
        assert {"early", "late", "untracked", "twice"} < set(held(shop))
        assert set(shop.events()) == {"other"}

        worker.stop()
        shop.start()
        for name in ("early", "late", "untracked"):
            resume(operator, What.job, name, actor="ops")
        until(lambda: all(result.successful() for result in (*results, chained)) and shop.calls("twice") == 2, 60)
        until(lambda: not shop.state.sql("SELECT 1 FROM core.inbox"))
        assert [shop.state.effects(result.id) for result in results] == [1, 1, 1]
        assert ["call", "('write',)", "{'name': 'Zoë'}", "0"] in shop.events()["early"]
        assert shop.state.letters() == []


@pytest.mark.parametrize("pool", ["threads", "solo", "gevent"])
def test_tenant_pause_holds_tracked_tasks_on_every_pool(operator, shop, pool):
    hold(operator, "acme", What.tenant)
    shop.start(pool)
    paused = shop.send("acme", headers={"harness_tenant": "acme"})
    until(shop.send("globex", headers={"harness_tenant": "globex"}).successful)
    until(shop.send("untracked", task="untracked", headers={"harness_tenant": "acme"}).successful)
    until(lambda: held(shop) == ["acme"])
    resume(operator, What.tenant, "acme", actor="ops")
    until(paused.successful, 60)
    assert shop.calls("acme") == 1


def test_pause_holds_a_prefetched_task(operator, shop):
    worker = shop.start(concurrency=1)
    shop.send("running", "wait")
    shop.send("prefetched")
    until(lambda: shop.running() == {"running"} and worker.has_logged("[prefetched] received"))
    hold(operator, "early")
    hold(operator, "jobs", What.queue)
    until(lambda: worker.has_logged("queue jobs is paused"))
    shop.release("running")
    until(lambda: held(shop) == ["prefetched"])
    resume(operator, What.job, "early", actor="ops")
    resume(operator, What.queue, "jobs", actor="ops")
    until(lambda: shop.calls("prefetched") == 1, 60)


def test_throttled_task_waits_for_each_run_and_keeps_its_retry_count(operator, shop):
    hold(operator, "auto", rate=20)
    worker = shop.start()
    shop.send("order", "raise", task="auto")
    assert shop.dead_letter("order").attempts == 2
    until(lambda: worker.text().count("auto[order] is paused") >= 2)
    assert (shop.calls("order"), worker.text().count("auto[order] is paused")) == (2, 2)


@pytest.mark.slow
def test_worker_killed_before_it_acknowledges_holds_the_task_once(operator, shop):
    hold(operator, "early")
    settings = {"broker_transport_options": {"heartbeat_timeout": 2}}
    worker = shop.start(harness_relay="process", **settings)
    with shop.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as blocker:
        blocker.execute(text("LOCK core.inbox IN SHARE MODE"))
        result = shop.send("order", "write")
        until(lambda: shop.state.sql("SELECT 1 FROM pg_stat_activity WHERE query LIKE 'INSERT%outside:held:%'"))
        os.kill(worker.process.pid, signal.SIGSTOP)
    until(lambda: held(shop) == ["order"])
    worker.kill()
    second = shop.start(**settings)
    until(lambda: second.has_logged("early[order] is paused"), 60)
    assert held(shop) == ["order"]
    resume(operator, What.job, "early", actor="ops")
    until(result.successful, 60)
    assert shop.state.effects("order") == 1
