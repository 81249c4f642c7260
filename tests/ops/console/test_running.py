"""A real worker's running jobs can be found, opened and stopped."""

import pytest

from harness.ops.access.identity import Permission
from tests.rigs.workers import ForkedWorker, until

API = "/api/v1"


@pytest.fixture
def send(console, place, redis_url, tmp_path):
    console.celery.conf.update(broker_url=redis_url, task_default_queue="jobs")
    worker = ForkedWorker(redis_url, place.url, tmp_path / "log")
    worker.app, worker.concurrency = "tests.ops.console.running_app", 4
    worker.start()
    headers = {"harness_tenant": "acme"}
    yield lambda task, job_id, **options: console.celery.send_task(task, task_id=job_id, headers=headers, **options)
    worker.kill()
    console.celery.close()


def test_running_jobs_are_found_opened_and_stopped(console, place, send):
    acme = console.client(*set(Permission) - {Permission.platform}, tenants={"acme"})
    globex = console.client(*set(Permission) - {Permission.platform}, tenants={"globex"})

    def running():
        return {job["job_id"]: job for job in acme.get(f"{API}/running").json()}

    for task in ("export", "load", "mail"):
        send(task, task)
    until(lambda: running().keys() == {"export", "load", "mail"}, 90, "the three are running")
    send("load", "next")
    until(lambda: "lock:upload:7" in acme.get("/jobs?state=held").text, 60, "the second job is held")
    assert acme.get(f"{API}/inbox?state=queued").json() == []
    assert "Holds lock:upload:7" in acme.get("/jobs").text
    until(lambda: "40 of 100 orders" in acme.get("/jobs?id=export").text, 60, "the progress")
    assert globex.get(f"{API}/running").json() == []
    for action, job_id in (("cancel", "export"), ("terminate", "mail")):
        assert globex.post(f"{API}/running/{action}", json={"job_id": job_id, "note": "x"}).status_code == 404
    assert acme.post(f"{API}/running/cancel", json={"job_id": "mail", "note": "x"}).status_code == 409

    answers = [
        acme.post(f"{API}/running/cancel", json={"job_id": each, "note": "x"}) for each in ("next", "export", "load")
    ]
    assert [answer.json()["result"] for answer in answers] == ["cancelled", "cancelled", "requested"]
    assert "leaves no dead letter" in acme.get("/jobs?id=mail&do=terminate").text
    assert acme.post("/jobs?id=mail", data={"act": "terminate", "reason": "stuck"}).status_code == 303
    until(lambda: not running(), 90, "they have stopped")
    letters = place.run("SELECT job_id, reason FROM core.dead_letters ORDER BY 1")
    assert letters == [(job_id, "revoked") for job_id in ("export", "load", "next")]
    assert place.run("SELECT job_id, tenant FROM core.audit_log WHERE action = 'terminated'") == [("mail", "acme")]
    has_run = ["Attempt 1 started on" in acme.get(f"/jobs?id={each}").text for each in ("export", "load", "next")]
    assert has_run == [True, True, False]


def test_shadowed_task_is_shown_and_stopped_under_its_own_name(console, place, send):
    client = console.client(*Permission)
    for task in ("load", "mail"):
        send(task, task, shadow=f"{task} for ana@example.org")

    def reported():
        return [job for job in client.get(f"{API}/running").json() if job["started_at"] and job["queue"]]

    until(lambda: {job["job_id"] for job in reported()} == {"load", "mail"}, 90, "the worker has reported both")
    assert sorted(job["task"] for job in client.get(f"{API}/running").json()) == ["load", "mail"]
    assert place.run("SELECT FROM core.workers WHERE strpos(status::text, 'ana@') > 0") == []
    answer = client.post(f"{API}/running/terminate", json={"job_id": "mail", "task": "mail", "note": "stuck"})
    assert answer.json() == {"job_ids": ["mail"], "result": "terminated"}


@pytest.mark.slow
def test_running_job_is_inspected_and_terminated_within_its_tenant(console, place, send):
    acme = console.client(*set(Permission) - {Permission.platform}, tenants={"acme"})
    globex = console.client(*set(Permission) - {Permission.platform}, tenants={"globex"})
    viewer = console.client(Permission.view, tenants={"acme"})
    send("hang", "first")
    until(lambda: "in hang" in acme.get("/jobs?id=first&do=stack").text, 90, "the stack")
    send("hang", "second")
    until(lambda: "Held by" in acme.get("/jobs?id=second").text, 60, "the holder")
    assert "/jobs?id=first" in acme.get("/jobs?id=second").text
    assert "first" not in viewer.get("/jobs?id=second").text.replace('class="button first"', "")
    assert "Show the stack" not in viewer.get("/jobs?id=first&do=stack").text
    [run] = acme.get(f"{API}/running/stack?job_id=first").json()
    assert [function for _, _, function in run["frames"]] == ["hang"]
    assert globex.get(f"{API}/running/stack?job_id=first").status_code == 404
    assert globex.post(f"{API}/running/terminate", json={"job_id": "first", "note": "x"}).status_code == 404

    assert "becomes a dead letter" in acme.get("/jobs?id=first&do=terminate").text
    answer = acme.post("/jobs?id=first", data={"act": "terminate", "reason": "stuck", "task": "hang"})
    assert answer.headers["location"].endswith("told=terminated")
    until(lambda: acme.get(f"{API}/running/stack?job_id=second").status_code == 200, 60, "the lock has moved on")
    answer = acme.post(f"{API}/running/terminate", json={"job_id": "second", "note": "stuck"})
    assert answer.json() == {"job_ids": ["second"], "result": "terminated"}
    audited = place.run("SELECT job_id, tenant, actor FROM core.audit_log WHERE action = 'terminated' ORDER BY id")
    assert audited == [("first", "acme", "ann"), ("second", "acme", "ann")]
