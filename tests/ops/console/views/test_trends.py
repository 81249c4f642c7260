"""The console, the API and the CLI give the same true figures for jobs and tracked tasks."""

import re
import time
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import pytest
from markupsafe import Markup

from harness import Harness
from harness.ops.access.identity import Permission
from harness.ops.jobs.trends import Period, sample_depths
from harness.outcomes.counts import RunCounts
from harness.store.monitoring.activity import Activity
from harness.store.monitoring.run_counts import CountQueries, CountsRow
from tests.features.tracking.shop import Shop
from tests.ops.cli.conftest import Shell
from tests.ops.console.pages.week import add_week
from tests.ops.metrics.scraping import WorkerPort
from tests.rigs.dead_letters import SERVICE, message
from tests.rigs.workers import until

API = "/api/v1"


@pytest.fixture
def client(console):
    return console.client(*Permission)


@pytest.fixture
def shell(place):
    made = Shell(place.url)
    yield made
    made.close()


@pytest.fixture
def shop(console, place, redis_url, tmp_path, monkeypatch):
    """Provide the tracked tasks and the job of `listening_app`, as the console's service."""
    monkeypatch.setattr("harness.worker.reporting.queues.BROKER_TIMEOUT", 60)
    console.celery.conf.update(broker_url=redis_url, task_default_queue="jobs")
    with Shop(redis_url, place.url, tmp_path, app="tests.worker.reporting.listening_app") as made:
        sender = Harness(made.client, database_url=place.url, track=["*"], sentry=False)
        yield made
        sender.close()
    console.celery.close()


def start_worker(shop, **settings):
    return shop.start(harness_service=SERVICE, harness_watch="worker", **settings)


def read(client, path):
    return " ".join(Markup(client.get(path).text.replace("<", " <")).striptags().split())


def report(place, task="pay", queue="jobs", minutes_ago=0, **counts):
    key = int(time.time() // 60) - minutes_ago, task, queue
    status = {"run": "r", "name": "w", "completed": 0, "retried": 0, "running": [], "queues": {}, "concurrency": 1}
    with place.database.begin() as session:
        Activity("core").report(session, SERVICE, status | {"busy": 0}, {key: RunCounts(queue=queue, **counts)})


@pytest.mark.slow
def test_tracked_tasks_and_jobs_are_counted_alike(console, client, shop):
    for number in range(20):
        shop.send(f"fine-{number}")
    for number in range(10):
        shop.send(f"swallows-{number}", "log_isolated", task="late")
    shop.send("fails", "raise")
    shop.send("job", task="job")
    sent = time.time()
    assert "32 messages in the broker: 32 in jobs" in read(client, "/jobs?state=queued")
    assert "No job is queued" not in read(client, "/jobs?state=queued")
    assert console.reader(*Permission).system.queues()[0].oldest > 0
    sample_depths(console.harness)
    waited = time.time() - sent
    start_worker(shop, harness_track_swallowed=["late"])

    until(lambda: re.search(r"Completed 21 Retried 0 Failed 11", read(client, "/")), 120, "the overview's totals")
    trends = console.reader(*Permission).trends
    until(lambda: trends.get().total.failed == 11, 60)
    queue = trends.get(queue="jobs")
    assert (queue.total.completed, queue.total.failed, queue.total.depth) == (21, 11, 32)
    assert {each.task: each.failure_rate for each in queue.tasks} == {"early": 1 / 21, "late": 1, "job": 0}
    for task in ("early", "job"):
        trend = trends.get(Period.week, task=task)
        assert (trend.queue, trend.total.depth) == ("jobs", 32)
        assert 0.9 * waited < trend.total.wait.p50 < 1.1 * (time.time() - sent + 60)
        assert 0 < trend.total.duration.p99 < time.time() - sent
    page = read(client, "/jobs?id=fine-1")
    assert "This does not mean that nothing ran" in page
    assert "A success leaves no record" in page


@pytest.mark.slow
def test_run_that_was_lost_with_its_worker_has_failed_everywhere(console, client, shop):
    worker = start_worker(shop, harness_track_timeout=2)
    shop.send("lost", "wait")
    until(lambda: shop.running() == {"lost"}, 60)
    assert shop.client.control.ping(timeout=30, limit=1)  # the event loop has sent the acknowledgement
    worker.kill()
    start_worker(shop, harness_track_timeout=2)

    until(lambda: re.search(r"Completed 0 Retried 0 Failed 1\b", read(client, "/")), 120, "the overview's totals")
    trends = console.reader(*Permission).trends
    until(lambda: [(each.task, each.failure_rate) for each in trends.get().tasks] == [("early", 1)], 60)
    until(lambda: trends.get(queue="jobs").total.failed == 1, 60)


def test_redelivered_task_does_not_make_its_queue_slow(console, shop):
    system = console.reader(*Permission).system
    shop.send("returned", task="late")
    assert system.queues()[0].oldest > 0
    with shop.client.connection_for_read() as connection:
        shop.client.amqp.queues["jobs"].bind(connection).get().requeue()
    [queue] = console.reader(*Permission).system.queues()
    assert (queue.depth, queue.oldest) == (1, None)


def test_worker_metrics_count_and_time_tracked_tasks_and_jobs(shop):
    shop.send("fine")
    shop.send("retries", "raise", task="auto")
    shop.send("job", task="job")
    shop.send("expires", expires=0.001)
    port = WorkerPort(start_worker(shop, harness_metrics_port=0))

    def scrape(name, *labels):
        return {tuple(sample.labels[label] for label in labels): sample.value for sample in port.samples(name)}

    runs = [("early", "completed"), ("early", "expired"), ("auto", "retried"), ("auto", "failed"), ("job", "completed")]
    until(lambda: scrape("harness_runs_total", "task", "outcome") == dict.fromkeys(runs, 1), 120)
    for name in ("harness_run_wait_seconds", "harness_run_duration_seconds"):
        assert scrape(f"{name}_count", "task") == {("early",): 1, ("auto",): 2, ("job",): 1}
        assert scrape(f"{name}_sum", "task")["early",] > 0
    until(lambda: scrape("harness_jobs_total", "outcome").get(("completed",)) == 1, 60, "only the job")


def test_worker_that_stops_before_its_first_report_counts_its_runs(console, shop):
    sent = shop.send("only")
    worker = start_worker(shop)
    until(sent.successful, 60)
    worker.terminate()
    until(lambda: not worker.alive, 60)
    assert console.reader(*Permission).trends.get(task="early").total.completed == 1


def test_worker_lists_no_more_running_tasks_than_it_has_processes(console, place, shop):
    running = console.reader(*Permission).running
    for number in range(6):
        shop.send(f"task-{number}", "wait")
    start_worker(shop)
    until(lambda: len(shop.running()) == 2 and all(job.started_at for job in running.find()), 60, "a report")
    until(lambda: place.run("SELECT 1 FROM core.workers WHERE status #> '{running,1}' ? 'has_row'"), 60)
    first = shop.running()
    for task_id in first:
        shop.release(task_id)
    until(lambda: len(shop.running() - first) == 2 and not shop.running() & first, 60)
    assert {job.job_id for job in running.find()} == shop.running()


def test_page_api_and_command_agree(client, place, shell):
    add_week(place, datetime.now(UTC))
    for subject in ({}, {"queue": "billing"}, {"task": "billing.credit_points"}):
        words = [word for name, value in subject.items() for word in (f"--{name}", value)]

        def compare(subject=subject, words=words):
            answer = client.get(f"{API}/trends", params=subject | {"period": "week"}).json()
            printed = shell.json("trends", "--period", "week", *words)
            for figures in (each for trend in (answer, printed) for each in (trend["total"], *trend["points"])):
                figures |= {"per_minute": None, "start": datetime.fromisoformat(figures["start"])}
            total = answer["total"]
            page = client.get("/trends", params=subject | {"period": "week"}).text
            line = shell("trends", "--period", "week", *words).stdout.splitlines()[1].split()
            return (
                (total, answer["points"]) == (printed["total"], printed["points"])
                and total["completed"] == sum(point["completed"] for point in answer["points"]) > 0
                and f"<dd>{total['completed']:,}</dd>" in page
                and line[2:6] == [str(total[name]) for name in ("completed", "retried", "failed", "depth")]
            )

        until(compare, 60, "the same figures")  # an interval may end between two requests
    assert len(shell("trends", "--intervals", "--task", "billing.credit_points").stdout.splitlines()) == 62


def test_page_and_command_show_rare_events_alike(client, place, shell):
    report(place, task="rare", completed=1, timed=1, seconds=0.0004)
    report(place, task="busy", completed=10_000, failed=1)
    for text in (read(client, "/trends?period=week"), " ".join(shell("trends", "--period", "week").stdout.split())):
        assert "< 0.1%" in text
        assert " 1 < 0.1 " in text
        assert "0.0% 0.4 ms" in text


def test_reports_add_their_histograms_and_merging_keeps_every_figure(console, place):
    for minutes_ago in (0, 0, 600, 601, 602, 640, 8 * 1440):
        report(place, minutes_ago=minutes_ago, completed=2, failed=1, waits=[0] * (minutes_ago % 7) + [3])
    report(place, completed=1, waits=[0] * 48 + [1], durations=[1])
    trends = console.reader(*Permission).trends

    def summarize():
        totals = [trends.get(Period.day, **subject).total for subject in ({"task": "pay"}, {"queue": "jobs"})]
        return [(total.completed, total.failed, total.wait, total.duration) for total in totals]

    before = summarize()
    assert before[0] == before[1]
    assert (*before[0][:2], before[0][2].p99) == (13, 6, pytest.approx(0.917))
    with place.database.begin() as session:
        Activity("core").prune(session, SERVICE)
    assert summarize() == before
    for table in ("task_counts", "queue_counts"):
        old = place.run(f"SELECT slot FROM core.{table} WHERE slot < now() - interval '4 hours'")
        assert len(old) in (2, 3)
        assert {slot.astimezone(UTC).minute % 30 for (slot,) in old} == {0}


def test_counts_follow_the_databases_clock(console, place, monkeypatch):
    ahead = time.time() + 86_400
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: ahead)
        report(place, completed=1)
    assert place.one("SELECT abs(extract(epoch FROM now() - slot)) FROM core.task_counts") < 300


def test_totals_are_counted_without_the_new_table(console, client, place, old_grants):
    old_grants()
    place.database.dispose()
    role = place.one("SELECT current_user")
    place.run(f"SET LOCAL ROLE NONE; GRANT ALL ON core.workers, core.job_counts, core.task_counts TO {role}")
    for database in (place.database, console.app.state.access.database):
        database.dispose()
    report(place, completed=3, waits=[3])
    report(place, completed=1, minutes_ago=600)
    sample_depths(console.harness)
    with place.database.begin() as session:
        Activity("core").prune(session, SERVICE)
    assert [each["completed"] for each in client.get(f"{API}/tasks?seconds=86400").json()] == [4]
    assert "harness migrate" in client.get("/trends").text


def test_bad_requests_are_explained(console, client, shell):
    for query, status in (("task=typo", 404), ("queue=typo", 404), ("task=pay", 200), ("queue=celery&period=DAY", 200)):
        assert [client.get(f"{root}/trends?{query}").status_code for root in ("", API)] == [status] * 2, query
    for query in ("task=pay&queue=celery", "period=year"):
        assert {client.get(f"{root}/trends?{query}").status_code for root in ("", API)} <= {400, 422}, query
    assert "No such task" in shell("trends", "--task", "typo", code=3).stderr
    assert "No worker has reported" in client.get("/trends?task=pay").text
    member = console.client(Permission.view, tenants={"acme"})
    assert member.get("/trends").status_code == 403
    assert "/trends" not in member.get("/").text


def test_names_stay_text_and_extreme_figures_are_drawn(client, place):
    markup = "<i>{{7}}%s&a=:b"
    counts = RunCounts(10**12, 0, 1, waits=[1] + [0] * 135 + [1], durations=[1], queue=markup, depth=0)
    with place.database.begin() as session:
        for subject in ("task", "queue"):
            rows = [CountsRow(datetime.now(UTC) - timedelta(minutes=5), markup, counts)]
            place.store.get(CountQueries).add(session, SERVICE, subject, rows)
    for query in ("", f"task={quote(markup)}", f"queue={quote(markup)}"):
        page = client.get(f"/trends?{query}").text
        assert ("<i>" in page, "&lt;i&gt;{{7}}%s" in page, page.count('class="plot"')) == (False, True, 4), query


@pytest.mark.parametrize(
    ("args", "shown"),
    [([199, 699], "order_id 199, cents 699"), ([199], "order_id 199"), ([1, 2, 3], "1 1, 2 2, 3 3")],
)
def test_positional_arguments_are_listed_by_name(console, client, place, args, shown):
    @console.celery.task(name="charge", bind=True, shared=False)
    def charge(self, order_id, cents): ...

    letter = place.dead("charge-1", task="charge", message=message("charge-1"))
    payload = f'{{"args": {args}, "kwargs": {{}}}}'
    place.run("UPDATE core.dead_letters SET payload = CAST(:payload AS jsonb)", payload=payload)
    assert shown in read(client, "/jobs?id=charge-")
    assert shown.replace(",", "") in read(client, f"/dead-letters/{letter}")
