"""`harness://` works on the last release's schema, which lacks the transport's functions."""

from contextlib import closing

from celery import group

from harness.schema import migrations
from tests.transport.site import Site

FUNCTIONS = "SELECT FROM pg_proc WHERE proname IN ('search_lanes', 'lease_rows', 'delete_messages', 'send_rows')"


def run_each_kind_of_task(site):
    sent = [site.send(task, countdown=delay) for task in ("early", "late", "credit") for delay in (None, 1)]
    members = [site.app.signature(task, ignore_result=True) for task in ("early", "late", "credit")]
    sent += [each.id for each in group(members, app=site.app).delay().results]
    site.drain()
    assert [len(site.wait(each)) for each in sent] == [1] * 9


def test_worker_runs_tasks_before_and_after_the_migration(database, tmp_path):
    migrations.downgrade(database, revision="0044")
    with closing(Site(database, tmp_path)) as site:
        assert not site.state.sql(FUNCTIONS)
        site.start()
        run_each_kind_of_task(site)
        migrations.upgrade(database)
        assert len(site.state.sql(FUNCTIONS)) == 4
        run_each_kind_of_task(site)
