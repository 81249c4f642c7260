"""Real beat processes: concurrent beats send each run once, and a stale schedule file loses none."""

import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import Celery, beat

from harness import Harness
from harness.jobs.beat import install_ids
from tests.rigs.forked import Forked
from tests.rigs.workers import ROOT, State, Worker, until

StartBeat = Callable[..., Forked]


def test_only_jobs_get_deterministic_ids(database: str) -> None:
    app = Celery("tests", broker="memory://", set_as_current=False)
    harness = Harness(app, database_url=database)

    @harness.job(name="job", shared=False)
    def job() -> None: ...

    @app.task(name="plain", shared=False)
    def plain() -> None: ...

    app.conf.beat_schedule = {
        "often": {"task": "job", "schedule": 10.0},
        "plain": {"task": "plain", "schedule": 10.0},
        "own": {"task": "job", "schedule": 10.0, "options": {"task_id": "own"}},
    }
    scheduler = beat.Scheduler(app, lazy=True)
    scheduler.setup_schedule()
    install_ids(app, scheduler)
    sent = {}
    for name in ("often", "plain", "own"):
        entry = scheduler.schedule[name]
        scheduler.reserve(entry)
        sent[name] = {scheduler.apply_async(entry, advance=False).id for _ in range(2)}
    [job_id] = sent["often"]
    assert job_id.startswith("often@20")
    assert len(sent["plain"]) == 2
    assert sent["own"] == {"own"}
    assert scheduler.apply_async(scheduler.schedule["often"]).id.startswith("often@20"), (
        "apply_async reserves the entry itself"
    )
    assert "@" not in job.apply_async().id


@pytest.fixture
def start_beat(tmp_path: Path) -> Iterator[StartBeat]:
    """Return a function that starts beat for a worker's app. `name` selects its schedule file and log."""
    started: list[Forked] = []

    def start(worker: Worker, name: str, app: str = Worker.app, **environment: str) -> Forked:
        folder = tmp_path / name
        folder.mkdir(exist_ok=True)
        command = ["-A", app, "beat", "-l", "INFO", "--pidfile=", "-s", str(folder / "schedule")]
        started.append(Forked(command, ROOT, worker.environment | environment, tmp_path / f"{name}.log"))
        return started[-1]

    yield start
    for one in started:
        one.kill()


def end(one: Forked) -> None:
    one.kill()
    one.wait(20)


def test_each_run_happens_once_with_two_beats_or_lost_schedule(
    start_worker: Callable[..., Worker], state: State, start_beat: StartBeat, tmp_path: Path
) -> None:
    worker = start_worker(beat_schedule={"sweep": {"task": "credit", "schedule": 1.0}})

    def slots() -> int:
        return int(state.sql("SELECT count(DISTINCT job_id) FROM ledger")[0][0])

    beats = [start_beat(worker, "one"), start_beat(worker, "two")]
    until(lambda: worker.text().count(" duplicate job_id=sweep@") >= 3, 180, "the second beat's are duplicates")
    for one in beats:
        end(one)
    shutil.rmtree(tmp_path / "one")
    before = slots()
    last = start_beat(worker, "one")
    until(lambda: slots() >= before + 2, 180, "beat continues without its file")
    end(last)
    time.sleep(0.5)
    rows = state.sql("SELECT job_id, count(*) AS n FROM ledger GROUP BY 1")
    assert len(rows) >= 3
    assert {row.n for row in rows} == {1}
    assert all(row.job_id.startswith("sweep@20") for row in rows)
    assert state.letters() == []


@pytest.mark.slow
@pytest.mark.usefixtures("no_redelivery")
def test_stale_schedule_file_neither_loses_nor_repeats_runs(
    start_worker: Callable[..., Worker], state: State, start_beat: StartBeat, tmp_path: Path
) -> None:
    """Celery sends an overdue run immediately. It is a duplicate only if the job has run since it was last due."""
    worker = start_worker()

    def outcomes(entry: str) -> int:
        return sum(worker.text().count(f" {outcome} job_id={entry}@") for outcome in ("completed", "duplicate"))

    def live(clock: str, entry: str, times: int) -> None:
        """Run beat until `times` more deliveries of the entry have finished."""
        before = outcomes(entry)
        one = start_beat(worker, "beat", "tests.jobs.beat_app", BEAT_CLOCK=f"2026-03-01T{clock}+00:00")
        until(lambda: outcomes(entry) >= before + times, 60, f"sent at {clock}")
        one.terminate()  # with some dbm backends, SIGKILL leaves an empty schedule
        one.wait(20)

    live("12:00:20", "relative", 5)
    # Checked now, because a later SIGTERM may interrupt a send, which kombu then repeats.
    assert " duplicate job_id=relative@" not in worker.text(), "Celery rounds a relative 1.5 s down to 1 s"
    shutil.copytree(tmp_path / "beat", tmp_path / "old")
    for clock in ("12:01:10", "12:03:10", "12:03:20"):
        shutil.rmtree(tmp_path / "beat")
        shutil.copytree(tmp_path / "old", tmp_path / "beat")
        live(clock, "minute", 1)
    until(lambda: worker.has_logged(" duplicate job_id=minute@2026-03-01T12:03:00+00:00 "), 20, "the last is known")
    rows = state.sql("SELECT job_id FROM ledger WHERE job_id LIKE 'minute@%' ORDER BY 1")
    assert [row.job_id for row in rows] == [f"minute@2026-03-01T12:{minute}:00+00:00" for minute in ("01", "03")]
    assert state.letters() == []
