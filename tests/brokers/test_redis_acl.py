"""Workers whose Redis user has a restrictive ACL."""

from pathlib import Path

from harness.dev.valkey import Valkey
from tests.canvas.helpers import new
from tests.rigs.redis_acl import RIGHTS
from tests.rigs.workers import ForkedWorker, State, client, until


def limited(server: Valkey, rules: str) -> str:
    server.client().execute_command("ACL", "SETUSER", "shop", "on", ">shop", *rules.split())
    return server.url.replace(f":{server.password}@", "shop:shop@")


def test_documented_acl_is_sufficient(own_redis: Valkey, database: str, state: State, tmp_path: Path) -> None:
    url = limited(own_redis, RIGHTS.replace("~billing*", "~jobs*"))
    worker, sender = ForkedWorker(url, database, tmp_path / "log").start(), client(url)
    try:
        good, again, held = new(), new(), new()
        sender.send_task("credit", task_id=good, priority=5)
        sender.send_task("fails_until", kwargs={"good": 2}, task_id=again)
        with state.block_handlers():
            sender.send_task("credit", task_id=held)
            until(state.running, 60)
            worker.kill()
        worker.start()
        for job_id in (good, again, held):
            until(lambda job_id=job_id: state.settled(job_id), 60)
            assert state.effects(job_id) == 1
        assert sender.control.ping(timeout=60, limit=1)
        assert "permission" not in worker.log.read_text()
    finally:
        worker.stop()
        sender.close()


def test_missing_permission_is_logged_with_backoff(own_redis: Valkey, database: str, tmp_path: Path) -> None:
    """The worker recovers once the permission is granted."""
    url = limited(own_redis, f"{RIGHTS.replace('~billing*', '~jobs*')} -evalsha -eval")
    worker, sender = ForkedWorker(url, database, tmp_path / "log"), client(own_redis.url)
    worker.launch()
    try:
        until(lambda: worker.has_logged("find the missing permission"), 60)
        before = worker.text().count("\n")
        until(lambda: worker.text().count("find the missing permission") >= 5, 60)
        assert worker.text().count("\n") - before < 400
        limited(own_redis, "+eval +evalsha")
        assert until(lambda: sender.control.ping(timeout=1), 60)
    finally:
        worker.stop()
        sender.close()
