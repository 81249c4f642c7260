"""The deployment guide's recipes work as they are written."""

import os
from uuid import uuid4

import pytest
from ruamel.yaml import YAML
from sqlalchemy import make_url

from tests.project.docs.pages import DOCS, ROOT, blocks
from tests.rigs.forked import celery
from tests.rigs.servers import run_sql
from tests.rigs.workers import until
from tests.transport.site import open_site

FILES = {block.title: block.text for block in blocks(DOCS / "howto" / "deploy.md")}
SHOP = """
import os
from celery import Celery
from sqlalchemy import create_engine, make_url
from harness import Harness

engine = create_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg2"))
app = Celery("shop", broker="harness://")
app.conf.beat_schedule = {"often": {"task": "shop.report", "schedule": 1}}
harness = Harness(app, sessions=engine, track=["*"])

@harness.job
def report(): ...
"""


@pytest.mark.process
def test_procfile_runs_with_only_a_database_url(terminal, empty_database):
    processes = dict(line.split(": ") for line in FILES["Procfile"].splitlines())
    terminal.run("pip install ../celery-job-harness")
    (terminal.project / "shop.py").write_text(SHOP)
    terminal.variables["DATABASE_URL"] = empty_database.replace("postgresql://", "postgres://")
    terminal.run(processes["release"])
    with terminal.start(processes["worker"]) as log, terminal.start(processes["beat"], ready="is starting"):
        until(lambda: "completed job_id=often@" in log.read_text(), 180, "a periodic job")


@pytest.mark.process
def test_autoscaler_counts_the_jobs_of_the_readme(database, tmp_path):
    [shop] = [block for block in blocks(ROOT / "README.md") if block.mark.startswith("sqlalchemy")]
    (tmp_path / "shop.py").write_text(shop.text)
    (tmp_path / "send.py").write_text("import shop\nshop.credit_points.delay(7, 50)")
    done = celery(["send.py"], os.environ | {"DATABASE_URL": database}, tmp_path)
    assert done.returncode == 0, done.stderr
    [trigger] = YAML(typ="safe").load(FILES["scaledobject.yaml"])["spec"]["triggers"]
    assert run_sql(database, trigger["metadata"]["query"]) == [(1,)]


@pytest.fixture
def site(servers, tmp_path):
    with open_site(servers, tmp_path) as opened:
        yield opened


def test_autoscaler_counts_due_and_taken_messages_with_the_documented_grants(site):
    role = f"autoscaler_{uuid4().hex}"
    run_sql(site.url, f"CREATE ROLE {role} LOGIN PASSWORD 'dummy'")
    run_sql(site.url, FILES["autoscaler.sql"].replace("autoscaler", role))
    url = make_url(site.url).set(username=role, password="dummy").render_as_string(hide_password=False)
    [trigger] = YAML(typ="safe").load(FILES["scaledobject.yaml"])["spec"]["triggers"]
    query = trigger["metadata"]["query"].replace("'shop', 'shop'", "'tests', 'jobs'")

    def depth():
        [(count,)] = run_sql(url, query)
        return count

    try:
        assert depth() == 0
        running = site.send_gated("late")
        site.send("early")
        site.send("early", countdown=3600)
        site.send("early", queue="other")
        assert depth() == 2
        assert run_sql(url, "SELECT core.queue_depth('tests', 'jobs', 1)") == [(1,)]
        site.start()
        site.wait(running)
        until(lambda: depth() == 1, 90, "only the running task counts")
        site.gate.touch()
        until(lambda: depth() == 0, 90, "an empty queue")
    finally:
        run_sql(site.url, f"DROP OWNED BY {role}; DROP ROLE {role}")
