"""The shortcuts that a busy worker takes change neither its rows nor the order of its tasks."""

from uuid import uuid4

import pytest
from redis import Redis
from sqlalchemy import make_url, text

from harness.schema import migrations
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until

#: Records which transaction, and whether `start_messages`, has changed a row of the inbox or of `tracked_runs`.
AUDIT = """
CREATE TABLE changes (change text, job_id text, transaction xid8, is_function boolean);
CREATE FUNCTION note_change() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
    INSERT INTO public.changes VALUES (
        TG_OP || ' ' || TG_TABLE_NAME, coalesce(OLD.job_id, NEW.job_id), pg_current_xact_id(),
        current_query() LIKE '%start_messages(%'
    );
    RETURN NULL;
END $$;
CREATE TRIGGER audit AFTER DELETE ON core.inbox FOR EACH ROW EXECUTE FUNCTION note_change();
CREATE TRIGGER audit AFTER INSERT OR DELETE ON core.tracked_runs FOR EACH ROW EXECUTE FUNCTION note_change()
"""
COPIED_WITH_ACKNOWLEDGEMENT = """
SELECT is_function FROM changes copy WHERE change = 'INSERT tracked_runs'
AND transaction IN (SELECT transaction FROM changes WHERE change = 'DELETE inbox')
"""
DENIED = {"denied": "start_messages", "denied the function that it calls": "delete_messages"}


def run_backlog(shop, size=40):
    """Run tasks that all wait when the first one ends, and of which the eighth fails."""
    first = shop.send(str(uuid4()), "wait")
    results = [shop.send(str(uuid4()), "raise" if number == 7 else "write") for number in range(size - 1)]
    shop.release(first.id)
    until(lambda: all(result.ready() for result in results), 90)
    assert shop.dead_letter(results[7].id).error_type == "ValueError"
    until(lambda: not shop.running())
    assert {shop.calls(result.id) for result in results} == {1}


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_acknowledgement_deletes_the_rows_of_finished_runs(database, tmp_path, pool):
    with Shop("harness://", database, tmp_path) as shop:
        shop.state.sql(AUDIT)
        shop.start(pool, concurrency=1)
        run_backlog(shop)
        assert shop.state.sql(COPIED_WITH_ACKNOWLEDGEMENT) == [(True,)] * 40
        assert shop.state.sql("SELECT FROM changes WHERE change = 'DELETE tracked_runs' AND is_function")
        assert len(shop.state.letters()) == 1


@pytest.mark.parametrize("obstacle", DENIED)
def test_runs_are_copied_without_the_function(database, tmp_path, obstacle):
    with Shop("harness://", database, tmp_path) as shop:
        role = f"worker_{uuid4().hex}"
        shop.state.sql(f"CREATE ROLE {role} LOGIN PASSWORD 'dummy'; GRANT ALL ON ledger, ledger_id_seq TO {role}")
        shop.state.sql("; ".join(migrations.grants("core", role)))
        shop.state.sql(f"REVOKE EXECUTE ON FUNCTION core.{DENIED[obstacle]} FROM PUBLIC, {role}")
        shop.database = make_url(database).set(username=role, password="dummy").render_as_string(False)
        shop.start(concurrency=1)
        shop.state.sql(AUDIT)
        run_backlog(shop)
        assert shop.state.sql(COPIED_WITH_ACKNOWLEDGEMENT) == [(False,)] * 40
        assert len(shop.state.letters()) == 1


def test_locked_row_of_a_finished_run_keeps_no_task_from_starting(database, tmp_path):
    with Shop("harness://", database, tmp_path) as shop:
        shop.start(concurrency=1)
        shop.send("first", "wait")
        results = [shop.send(f"task-{number}") for number in range(3)]
        until(lambda: shop.running() == {"first"}, 60)
        with shop.state.engine.connect().execution_options(isolation_level="READ COMMITTED") as blocker:
            blocker.execute(text("SELECT FROM core.tracked_runs FOR UPDATE"))
            shop.release("first")
            until(lambda: all(result.successful() for result in results), 60)
            assert "first" in shop.running()
        until(lambda: not shop.running())
        assert not shop.state.letters()


@pytest.mark.parametrize("multiplier", [1, 4])
@pytest.mark.parametrize("track", [False, True], ids=["plain", "tracked"])
def test_prefetch_and_priorities_on_redis_are_those_of_celery(redis_url, database, tmp_path, track, multiplier):
    with Shop(redis_url, database, tmp_path, track=track) as shop, Redis.from_url(redis_url) as broker:
        names = [f"low-{number}" for number in range(20)]
        for name in names:
            shop.send(name, *(["wait"] if name == "low-5" else []), priority=9)
        shop.start(concurrency=1, worker_prefetch_multiplier=multiplier)
        until(lambda: shop.calls("low-5"), 60)
        until(lambda: broker.llen(f"{shop.queue}\x06\x169") == len(names) - 6 - multiplier, 60)
        shop.send("urgent", priority=0)
        shop.release("low-5")
        until(lambda: shop.calls(names[-1]), 60)
        names.insert(6 + multiplier, "urgent")
        assert [name for name, events in shop.events().items() if events] == names
