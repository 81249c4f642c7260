"""Queues, priorities and repeated sends on a real worker, which consumes only the queue `jobs`."""

from tests.rigs.workers import until

TABLES = "CREATE TABLE runs (id serial, job_id text, key text, priority int); CREATE TABLE gates (name text)"
JOBS = ["-I", "tests.features.unique.jobs"]
WAITING = "SELECT FROM core.inbox WHERE job_id = :id AND starts_with(relay_error, 'waits for: ')"


def test_urgent_send_is_not_held_up_by_a_later_one(start_worker, sender, state, broker_url):
    urgent, other = (3, 6) if broker_url.startswith("redis") else (6, 3)
    state.sql(f"{TABLES}; INSERT INTO gates VALUES ('first')")
    start_worker(options=JOBS)
    sender.send_task("index", ("doc", "first"), task_id="first")
    until(lambda: state.sql("SELECT FROM runs"), 120)
    for job_id, priority in (("urgent", urgent), ("survivor", other)):
        sender.send_task("index", ("doc",), task_id=job_id, priority=priority)
        until(lambda job_id=job_id: state.sql(WAITING, id=job_id), 120)
    state.sql("SELECT core.enqueue(service => 'tests', task => 'index', queue => 'bulk', args => '[\"doc\"]')")
    until(lambda: state.sql("SELECT FROM core.unique_jobs JOIN core.inbox USING (job_id) WHERE queue = 'bulk'"), 120)
    state.sql("DELETE FROM gates")
    until(lambda: state.fence("survivor") == "done", 120)
    assert state.sql("SELECT job_id, priority FROM runs WHERE id > 1") == [("survivor", urgent)]
    assert state.sql("SELECT queue FROM core.inbox") == [("bulk",)]


def test_id_that_is_sent_twice_runs_once_although_it_fails_at_once(start_worker, sender, state):
    worker = start_worker(options=JOBS, worker_prefetch_multiplier=10)
    job_ids = [f"twice-{number}" for number in range(10)]
    for job_id in job_ids:
        for _ in range(2):
            sender.send_task("postpone", task_id=job_id)
        until(lambda job_id=job_id: state.inbox(job_id), 120)
    worker.stop()
    assert [worker.text().count(f"postponing {job_id};") for job_id in job_ids] == [1] * len(job_ids)
