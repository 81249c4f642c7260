"""A write or send that a child process makes for a job is refused, however the process was started."""

from contextlib import closing

import pytest

from tests.rigs.workers import State, Worker, client, until

CHILDREN = [f"{kind} {method}" for kind in ("process", "pool", "executor") for method in ("forkserver", "fork")]
DEFAULT = "executor forkserver"
WAITING = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"


class Parent(Worker):
    app = "tests.transaction.children.app"

    def run(self, task, *args):
        """Wait for a task to end, and return its ID."""
        task_id = self.client.send_task(task, args).id
        until(lambda: self.has_logged(f"[{task_id}] succeeded") or self.state.settled(task_id), 90)
        return task_id

    def get_refusal(self, job_id):
        letter = self.state.letter(job_id)
        assert letter is not None
        assert (letter.attempts, self.state.effects(job_id)) == (1, 0)
        return letter.error_message

    def expect_one_write(self, task_id):
        assert self.state.letter(task_id) is None
        until(lambda: self.state.effects(task_id) == 1)


@pytest.fixture(scope="module", params=["sqlalchemy", "django"])
def parent(servers, tmp_path_factory, request):
    url, broker = servers.databases().make(), servers.redis_url()
    log = tmp_path_factory.mktemp("children") / "log"
    # The processes of the prefork pool are daemons, to which `multiprocessing` allows no children.
    worker = Parent(broker, url, log, options=["-P", "threads"], environment={"ADAPTER": request.param})
    with closing(State(url)) as worker.state, client(broker) as worker.client:
        worker.state.sql(
            "CREATE FUNCTION add_note(text) RETURNS void LANGUAGE sql AS 'INSERT INTO ledger VALUES (0, $1)'"
        )
        try:
            yield worker.start()
        finally:
            worker.end()


@pytest.mark.parametrize("child", [*CHILDREN, "executor spawn", "subclass forkserver", "map forkserver"])
def test_write_of_a_child_fails_the_job(parent, child):
    refusal = parent.get_refusal(parent.run("job", child, "writes"))
    assert "children/app.py" in refusal
    assert "in a child process" in refusal
    assert "job.outside_transaction()" in refusal


@pytest.mark.parametrize("work", ["writes_in_function", "writes_in_thread", "applies_job"])
@pytest.mark.parametrize("child", [DEFAULT, "process fork"])
def test_indirect_write_of_a_child_fails_the_job(parent, child, work):
    assert "outside the job's transaction" in parent.get_refusal(parent.run("job", child, work))


@pytest.mark.parametrize("work", ["sends", "sends_job"])
@pytest.mark.parametrize("child", [DEFAULT, "process fork", "billiard fork"])
def test_send_of_a_child_fails_the_job(parent, child, work):
    refusal = parent.get_refusal(parent.run("job", child, work))
    assert "from a child process" in refusal
    assert "send_immediately()" in refusal


@pytest.mark.parametrize("work", ["computes", "reads"])
@pytest.mark.parametrize("child", [DEFAULT, "process fork"])
def test_child_may_compute_and_read(parent, child, work):
    assert parent.state.fence(parent.run("job", child, work)) == "done"


@pytest.mark.parametrize(
    "form",
    [("writes_once",), ("writes", "outside"), ("sends_with_id",), ("sends_immediately",), ("sends", "immediately")],
    ids="-".join,
)
@pytest.mark.parametrize("child", [DEFAULT, "process fork", "pool fork", "billiard fork"])
def test_child_may_use_an_explicit_form(parent, child, form):
    parent.expect_one_write(parent.run("job", child, *form))


@pytest.mark.parametrize("task", ["plain", "not_atomic"])
@pytest.mark.parametrize("child", [DEFAULT, "pool fork"])
def test_pool_that_has_served_a_job_writes_for_other_tasks(parent, child, task):
    parent.get_refusal(parent.run("job", child, "writes"))
    parent.expect_one_write(parent.run(task, child, "writes"))
    parent.expect_one_write(parent.run(task, child, "sends"))


@pytest.mark.parametrize("moment", ["commit", "callback"])
@pytest.mark.parametrize("method", ["forkserver", "fork"])
def test_child_may_write_once_the_job_has_committed(parent, method, moment):
    job_id = parent.run("outlived", method, moment)
    until(lambda: parent.has_logged(f"completed job_id={job_id}"))
    assert (parent.state.letter(job_id), parent.state.effects(job_id)) == (None, 1)


@pytest.mark.parametrize("method", ["forkserver", "fork"])
def test_child_may_not_write_after_a_failed_commit(parent, method):
    assert "twice" in parent.get_refusal(parent.run("outlived", method, "failed commit"))


def test_child_may_not_write_after_a_checkpoint(parent):
    assert "in a child process" in parent.get_refusal(parent.run("outlived", "forkserver", "checkpoint"))


def test_async_job_follows_the_same_rules(parent):
    assert "in a child process" in parent.get_refusal(parent.run("awaits", "writes"))
    assert parent.state.fence(parent.run("awaits", "reads")) == "done"


@pytest.mark.parametrize("child", [DEFAULT, "fresh fork"])
def test_pool_writes_for_a_plain_task_while_a_job_is_running(parent, child):
    with parent.state.engine.connect() as gate:
        gate.exec_driver_sql("SELECT pg_advisory_lock(1)")
        job_id = parent.client.send_task("waits", [child]).id
        until(lambda: parent.state.sql(WAITING))
        parent.expect_one_write(parent.run("plain", child, "writes"))
        parent.expect_one_write(parent.run("plain", child, "sends"))
        gate.exec_driver_sql("SELECT pg_advisory_unlock(1)")
    until(lambda: parent.state.fence(job_id) == "done")


def test_job_may_compute_in_another_interpreter(parent):
    assert parent.state.fence(parent.run("uses_interpreter")) == "done"


def test_fork_server_imports_the_harness_for_its_children(servers, tmp_path):
    url, broker = servers.databases().make(), servers.redis_url()
    environment = {"ADAPTER": "sqlalchemy", "PRELOADS_APP": "no"}
    worker = Parent(broker, url, tmp_path / "log", options=["-P", "solo"], environment=environment)
    with closing(State(url)) as worker.state, client(broker) as worker.client:
        try:
            assert worker.state.fence(worker.start().run("finds_harness_loaded")) == "done"
        finally:
            worker.end()


def test_declared_effects_cover_a_send_but_no_write_to_the_database_of_the_job(parent):
    parent.expect_one_write(parent.run("repeatable", DEFAULT, "sends"))
    assert "in a child process" in parent.get_refusal(parent.run("repeatable", DEFAULT, "writes"))
