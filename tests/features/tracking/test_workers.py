"""Tracked tasks on real workers: lost workers, replay, outages and existing configurations."""

import os
import re
import signal

import pytest
from celery import chord, group
from redis import Redis
from sqlalchemy import text

from harness.schema.migrations import upgrade
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as made:
        yield made


@pytest.mark.slow
def test_vanished_worker_leaves_dead_letters_only_for_acknowledged_tasks(broker_url, database, tmp_path):
    with Shop(broker_url, database, tmp_path) as shop:
        settings = {"harness_track_timeout": 2, "broker_transport_options": {"heartbeat_timeout": 2}}
        worker = shop.start(**settings)
        shop.send("lost", "wait")
        until(lambda: shop.running() == {"lost"})
        late = shop.send("late", "wait", task="late")
        until(lambda: shop.calls("late"))
        assert shop.client.control.ping(timeout=30, limit=1)  # the event loop has sent the acknowledgement
        worker.kill()
        shop.release("late")
        shop.start(**settings)

        dead_letter = shop.dead_letter("lost")
        until(late.successful, 60)
        assert (dead_letter.reason, dead_letter.error_type) == ("crashed", "WorkerVanished")
        assert dead_letter.payload["args"] == ["wait"]
        assert (shop.calls("lost"), shop.calls("late"), len(shop.state.letters())) == (1, 2, 1)
        assert shop.running() == set()


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_kill_under_load_loses_no_task(shop, pool):
    sent = {shop.send(f"task-{number}", "write").id for number in range(150)}
    worker = shop.start(pool)
    until(lambda: shop.state.effects("task-20"))
    worker.kill()
    with Redis.from_url(shop.broker) as broker:
        queued, unacked = broker.pipeline().lrange(shop.queue, 0, -1).hvals("unacked").execute()
    with_broker = set(re.findall(r"task-\d+", b"".join(queued + unacked).decode()))
    done = {row.job_id for row in shop.state.sql("SELECT job_id FROM ledger")}
    assert done | with_broker | shop.running() == sent


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_error_outside_the_body_leaves_a_dead_letter(shop, pool):
    shop.start(pool)
    cases = {
        "hook": ("broken_hook", "raise", "KeyError"),
        "late-hook": ("broken_hook_late", "raise", "KeyError"),
        "failure": ("broken_backend", "raise", "ConnectionError"),
        "success": ("broken_backend", "write", "ConnectionError"),
        "before-start": ("fragile", "write", "KeyError"),
        "on-retry": ("fragile", "retry_once", "KeyError"),
        "base-exception": ("early", "abort", ("CancelledError", "WorkerLostError")),
    }
    for task_id, (task, step, _) in cases.items():
        shop.send(task_id, step, task=task)
    for task_id, (_, _, error) in cases.items():
        assert shop.dead_letter(task_id).error_type.endswith(error)
    assert "declined" in shop.dead_letter("hook").traceback
    until(shop.send("next").successful)
    until(lambda: not shop.running())
    until(lambda: shop.calls("on-retry") == 2)
    assert [shop.calls(task_id) for task_id in cases] == [1, 1, 1, 1, 0, 2, 1]
    assert sorted(letter.job_id for letter in shop.state.letters()) == sorted(cases)
    until(shop.send("last").successful)


def test_solo_worker_survives_a_base_exception_of_an_untracked_task(shop):
    shop.start("solo")
    shop.send("cancelled", "abort", task="untracked")
    until(shop.state.letters)
    for task_id in ("next", "last"):
        until(shop.send(task_id).successful)


def test_long_task_renews_its_lease_and_survives_warm_shutdown(shop):
    worker = shop.start(harness_track_timeout=4)
    result = shop.send("long", "wait")
    [(first,)] = until(lambda: shop.state.sql("SELECT leased_until FROM core.tracked_runs"))
    worker.terminate()
    renewed = "SELECT 1 FROM core.tracked_runs WHERE now() > :first AND leased_until > now()"
    until(lambda: shop.state.sql(renewed, first=first))
    shop.release("long")
    until(lambda: not worker.alive, 60)
    assert result.successful()
    assert (shop.state.letters(), shop.running()) == ([], set())


@pytest.mark.slow
def test_cold_shutdown_records_the_interrupted_task(shop):
    worker = shop.start(harness_track_timeout=2)
    shop.send("cut", "wait")
    until(shop.running)
    os.kill(worker.process.pid, signal.SIGQUIT)
    until(lambda: not worker.alive, 60)
    shop.start(harness_track_timeout=2)
    assert shop.dead_letter("cut").reason == "crashed"


def test_stalled_worker_corrects_its_dead_letters(shop):
    worker = shop.start(harness_track_timeout=2, harness_watch="process")
    shop.send("succeeds", "wait")
    shop.send("fails", "wait", "raise")
    until(lambda: len(shop.running()) == 2)
    os.kill(worker.process.pid, signal.SIGSTOP)
    until(lambda: len(shop.state.letters()) == 2)
    shop.release("succeeds")
    shop.release("fails")
    until(lambda: all(shop.events()[each][-1][0] == "task_postrun" for each in ("succeeds", "fails")))
    os.kill(worker.process.pid, signal.SIGCONT)

    def read_open():
        return [(each.job_id, each.error_type) for each in shop.state.letters() if each.resolved_at is None]

    until(lambda: read_open() == [("fails", "ValueError")] and not shop.running())


def test_terminated_task_is_not_a_failure(shop):
    shop.start()
    result = shop.send("unwanted", "wait")
    until(shop.running)
    result.revoke(terminate=True)
    until(lambda: not shop.running())
    assert shop.state.letters() == []


@pytest.mark.parametrize("consumer", [None, "celery.worker.consumer.consumer:Consumer"])
def test_replay_warns_and_sends_the_original_message(shop, consumer):
    shop.start(pickle=True, **({"worker_consumer": consumer} if consumer else {}))
    shop.send("order", "write", "raise_once", kwargs={"ids": {1}}, serializer="pickle", compression="zlib")
    replay = shop.command("dead-letters", "replay", shop.dead_letter("order").id)
    assert replay.returncode == 0
    assert "may repeat" in replay.stderr
    until(lambda: shop.state.effects("order") == 2 and shop.state.letter("order") is None)
    first, second = (event for event in shop.events()["order"] if event[0] == "call")
    assert first == second


@pytest.mark.slow
def test_failed_replay_gets_its_retries_and_reopens_the_dead_letter(shop):
    shop.start()
    shop.send("order", "raise", task="auto")
    letter_id = shop.dead_letter("order").id
    assert "may repeat" in shop.command("dead-letters", "show", letter_id).stdout
    shop.command("dead-letters", "replay", letter_id)
    until(lambda: sum(len(row.failures) for row in shop.state.letters()) == 2)
    [row] = shop.state.letters()
    assert (row.status, row.replays, row.attempts, shop.calls("order")) == ("pending_review", 1, 2, 4)


@pytest.mark.slow
def test_replay_of_a_chord_member_warns_that_the_body_will_not_run(shop):
    shop.start()

    def step(task_id, *steps):
        return shop.client.signature("early", steps, immutable=True, task_id=task_id)

    header = [step("member", "raise"), step("link", "raise") | step("last-link")]
    chord(header, step("body"), app=shop.client).delay()
    group([step("grouped", "raise")], app=shop.client).delay()
    for task_id, is_warned in {"member": True, "link": True, "grouped": False}.items():
        letter_id = shop.dead_letter(task_id).id
        shown = " ".join(shop.command("dead-letters", "show", letter_id).stdout.split())
        preview = shop.command("dead-letters", "replay", letter_id, "--dry-run").stderr
        assert ("not the chord's body" in shown, "not the chord's body" in preview) == (is_warned, is_warned)


def test_reused_task_id_keeps_every_failure(shop):
    shop.start()
    for number in range(3):
        shop.send("same", "raise", kwargs={"number": number})
    until(lambda: len(shop.state.letters()) == 3)
    assert {row.payload["kwargs"]["number"] for row in shop.state.letters()} == {0, 1, 2}


def test_tasks_run_during_an_outage_and_are_recorded_after_it(redis_url, own_postgres, own_database, tmp_path):
    with Shop(redis_url, own_database, tmp_path) as shop:
        own_postgres.stop()
        shop.start()
        for name in ("at-startup", "later"):
            shop.send(f"long-{name}", "wait")
            until(shop.send(name, "raise", task="late").failed)
            until(shop.send(f"fine-{name}").successful)
            own_postgres.start()
            assert shop.dead_letter(name).error_type == "ValueError"
            until(lambda name=name: shop.running() == {f"long-{name}"})
            own_postgres.stop()
            shop.release(f"long-{name}")


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_tasks_run_while_postgresql_hangs(shop, pool):
    shop.start(pool)
    with shop.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as blocker:
        blocker.execute(text("LOCK core.tracked_runs"))
        results = [shop.send(f"task-{number}", "raise") for number in range(30)]
        until(lambda: all(result.failed() for result in results))
    until(lambda: len(shop.state.letters()) == 30 and not shop.running())


@pytest.mark.slow
def test_worker_starts_without_tables_and_records_after_the_migration(redis_url, empty_database, tmp_path):
    with Shop(redis_url, empty_database, tmp_path) as shop:
        worker = shop.start(task_always_eager=True, task_default_delivery_mode="transient")
        worker.wait_for_log("harness migrate")
        until(shop.send("early", "raise").failed)
        upgrade(empty_database)
        assert shop.dead_letter("early").error_type == "ValueError"
