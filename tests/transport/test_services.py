"""Services that share a database: whose workers take a row, and who says so when none does."""

from contextlib import closing

import pytest
from celery import Celery
from kombu import Exchange, Queue
from sqlalchemy.orm import Session

from harness import Harness
from harness.ops.alerts.alerter import evaluate
from harness.ops.checks.run import diagnose
from harness.ops.metrics.health import find_stopped_work
from harness.relay.catalog import Catalog
from tests.rigs.workers import until
from tests.transport.site import URL

FEED = "INSERT INTO core.feeds (service, token, queues) VALUES (:service, 1, ARRAY[:queue])"
HEARTBEAT = "INSERT INTO core.presence (service, role, name) VALUES (:service, :role, 'host')"


def age_rows(site):
    site.state.sql("UPDATE core.inbox SET available_at = now() - interval '11 min'")


def list_warnings(harness):
    return [each.what for each in diagnose(harness) if (each.name, each.verdict) == ("unserved-rows", "warning")]


def list_alerts(site, harness):
    evaluate(harness)
    query = "SELECT subject FROM core.alerts WHERE closed_at IS NULL AND starts_with(subject, 'unserved')"
    return [row.subject for row in site.state.sql(query)]


def claim(site, service, queues, tasks=()):
    with site.harness.database.begin() as session:
        Catalog("core", service).publish(session, {}, [], tasks, queues)


def test_job_enqueued_in_another_shards_database_is_named(site):
    here = site.connect("memory://", service="shard-b")
    app = Celery("shard-a", broker="memory://", set_as_current=False)
    with closing(Harness(app, database_url="postgresql://127.0.0.1:1/shard_a")) as elsewhere:

        @elsewhere.job(name="credit", shared=False)
        def credit(): ...

        with Session(here.database.engine) as session, session.begin():
            elsewhere.enqueue(session, credit)
    assert (list_alerts(site, here), list_warnings(here)) == ([], [])
    age_rows(site)
    assert list_alerts(site, here) == ["unserved:shard-a/celery"]
    [warning] = list_warnings(here)
    assert "1 row of the service 'shard-a' in the queue 'celery'" in warning
    assert find_stopped_work(here) == []
    site.state.sql(HEARTBEAT, service="shard-a", role="relay")
    assert (list_alerts(site, here), list_warnings(here)) == ([], [])


def test_row_is_served_by_another_service_unless_its_own_claims_the_queue(site):
    site.connect(URL, service="web").app.send_task("early", queue="mail")
    age_rows(site)
    assert list_alerts(site, site.harness) == ["unserved:web/mail"]
    site.state.sql(FEED, service="billing", queue="mail")
    assert list_alerts(site, site.harness) == []
    claim(site, "web", ["mail"])
    assert list_alerts(site, site.harness) == ["unserved:web/mail"]


def test_misspelt_queue_is_named_while_the_service_has_workers(site):
    site.connect(URL).app.send_task("early", queue="jbos")
    site.send("early", queue="other")  # the app names this queue, so it gets an `unattended:` alert
    site.state.sql(FEED, service="tests", queue="jobs")
    site.state.sql(HEARTBEAT, service="tests", role="relay")
    age_rows(site)
    assert list_alerts(site, site.harness) == ["unserved:tests/jbos"]
    assert len(list_warnings(site.harness)) == 2


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO core.pauses (service, what, name, reason, actor) VALUES ('web', 'queue', 'mail', 'r', 'a')",
        "INSERT INTO core.presence (service, role, name) VALUES ('web', 'watch', 'host')",
        """INSERT INTO core.workers VALUES ('tests', 'run', '{"queues": {"mail": null}}', now() - interval '2 min')""",
    ],
    ids=["paused", "own watch", "deployment"],
)
def test_row_that_is_accounted_for_opens_no_alert(site, statement):
    site.connect(URL, service="web").app.send_task("early", queue="mail")
    age_rows(site)
    site.state.sql(statement)
    assert list_alerts(site, site.harness) == []


def test_service_keeps_a_queue_whose_worker_has_been_gone_for_hours(site):
    for release in ("one", "two"):
        claim(site, "billing", ["jobs"], [release])
    site.state.sql("UPDATE core.workers SET seen_at = seen_at - interval '4 h'")
    claim(site, "billing", ["other"])
    assert len(site.state.sql("SELECT FROM core.workers WHERE status -> 'queues' ? 'jobs'")) == 1
    theirs = site.connect(URL, service="billing").app.send_task("early").id
    site.start()
    site.wait(site.send("early"))
    assert (site.notes(theirs), site.count("dispatches = 0")) == ([], 1)
    site.state.sql("UPDATE core.workers SET status = status #- '{queues,jobs}' WHERE service = 'billing/tasks'")
    site.wait(theirs)


def test_service_without_workers_has_its_messages_routed_and_its_events_pruned(site):
    web = site.connect(URL, service="web")
    web.app.conf.task_send_sent_event = True
    web.app.conf.task_queues = [Queue("jobs", Exchange("only-web-knows", "topic"), "mail.#")]
    web.app.send_task("early", queue="jobs", routing_key="mail.now")
    with Session(web.database.engine) as session, session.begin(), web.sending(session):
        sent = web.app.send_task("early", queue="jobs", exchange="only-web-knows", routing_key="mail.welcome").id
    assert site.state.sql("UPDATE core.broadcasts SET sent_at = '2020-01-01' WHERE service = 'web' RETURNING id")
    site.start(harness_run_lease=6.0)
    assert site.wait(sent) == [""]
    site.drain()
    until(lambda: not site.state.sql("SELECT FROM core.broadcasts WHERE service = 'web'"), 90)
