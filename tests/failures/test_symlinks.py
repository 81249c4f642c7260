"""The harness knows its own frames under any path, such as a deployment's `current` link or Fedora's `lib64`."""

from tests.rigs.workers import ROOT, Worker, client, until


def test_invalid_payload_gets_no_retry_if_the_package_is_behind_a_link(redis_url, database, state, tmp_path):
    (tmp_path / "current").symlink_to(ROOT)
    environment = {"PYTHONPATH": str(tmp_path / "current"), "PYTHONSAFEPATH": "1"}
    worker = Worker(redis_url, database, tmp_path / "log", concurrency=1, environment=environment)
    try:
        worker.start()
        with client(redis_url) as sender:
            sender.send_task("credit", ["fifty"], task_id="order-1")
        letter = until(lambda: state.letter("order-1"), 60)
    finally:
        worker.end()
    assert "/current/harness/" in letter.traceback
    assert (letter.reason, len(letter.failures)) == ("invalid_payload", 1)
