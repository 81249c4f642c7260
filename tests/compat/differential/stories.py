"""Put behaviours through their stories on one worker, with all of them in flight together."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from celery import Celery

from harness import Harness
from tests.compat.differential.rig import Deployment, Observations, deploy
from tests.rigs.advice import find_advice
from tests.rigs.servers import Servers
from tests.rigs.workers import until

#: `bare` is the README's setup, without a result backend. `production` has Redis, results and callbacks.
PROFILES = ("bare", "production")
#: Each story, and the task that continues it after its first ending.
STORIES = {"success": "send", "retry": None, "failure": "send", "replay": "replay"}


class Setup(NamedTuple):
    layer: str
    profile: str
    #: A key of `app.MODES`.
    mode: str

    def __str__(self) -> str:
        return "-".join(self)


class Run(NamedTuple):
    """What a user sees after each story's first ending, and after its duplicate or replay."""

    first: Observations
    second: Observations
    #: The behaviour and the kind of each warning about what one transaction has changed.
    advice: list[tuple[str, str]]


def play(servers: Servers, folder: Path, setup: Setup, behaviours: Sequence[str], patience: float = 240.0) -> Run:
    """Run every story of each behaviour. What has not ended after `patience` seconds is reported as unfinished."""
    keys = {f"{name}.{story}": sequel for name in behaviours for story, sequel in STORIES.items()}
    with deploy(servers, folder) as site, Celery("differential", set_as_current=False) as producer:
        is_brokerless = setup.profile == "bare" and setup.mode != "plain"
        broker = "harness://" if is_brokerless else site.redis_url
        producer.conf.update(broker_url=broker, task_default_queue="jobs")
        if is_brokerless:
            Harness(producer, database_url=site.database)
        prepare(site, list(keys))
        start_worker(site, setup, behaviours, broker)

        producer.send_task("send", [list(keys)])
        settle(site, producer, patience)
        first = collect(site, list(keys))

        (folder / "files" / "mended").touch()
        failed = [key for key in keys if first["endings"][key] == ["failed"]]
        producer.send_task("send", [[key for key in keys if keys[key] == "send"]])
        producer.send_task("replay", [[key for key in failed if keys[key] == "replay"]])
        settle(site, producer, patience)
        return Run(first, collect(site, list(keys)), find_advice((folder / "worker.log").read_text()))


def prepare(site: Deployment, keys: list[str]) -> None:
    """Give each task a status row and an uploaded file."""
    site.state.sql("INSERT INTO statuses (key, state) SELECT unnest(:keys), 'queued'", keys=keys)
    for key in keys:
        (folder := site.folder / "files" / key).mkdir(parents=True)
        (folder / "upload").write_text("tea\njam\n")


def start_worker(site: Deployment, setup: Setup, behaviours: Sequence[str], broker: str) -> None:
    environment = {
        "BROKER_URL": broker,
        "DATABASE_URL": site.database,
        "DIFFERENTIAL_LAYER": setup.layer,
        "DIFFERENTIAL_PROFILE": setup.profile,
        "DIFFERENTIAL_JOBS": setup.mode,
        "DIFFERENTIAL_BEHAVIOURS": " ".join(behaviours),
    }
    if setup.layer == "django":
        environment["DJANGO_SETTINGS_MODULE"] = f"{__package__}.django_settings"
    worker = site.make_worker(f"{__package__}.layered_app", environment)
    del worker.environment["HARNESS_DATABASE_URL"]  # the README names the database only by a keyword
    worker.start()


def settle(site: Deployment, producer: Celery, patience: float) -> None:
    """Wait until the worker has twice in a row run a ping and nothing else. A ping follows any late hook."""
    quiet = 0
    with contextlib.suppress(AssertionError):  # the comparison names what is unfinished
        while quiet < 2:
            until(site.is_empty, patience)
            quiet = quiet + 1 if ping(site, producer, patience) else 0


def ping(site: Deployment, producer: Celery, patience: float) -> bool:
    """Run one task, and return whether nothing else was observed meanwhile."""
    start = site.log.stat().st_size
    producer.send_task("ping")
    until(lambda: b'"ping"' in site.log.read_bytes()[start:], patience)
    return site.log.read_bytes()[start:].count(b"\n") == 1


def collect(site: Deployment, keys: Sequence[str]) -> Observations:
    seen = site.collect(keys)
    for key, *values in site.state.sql("SELECT key, state, result FROM statuses"):
        seen["status"][key] = values
    for key, note in site.state.sql("SELECT key, note FROM events ORDER BY id"):
        seen["events"][key].append(note)
    for path in sorted(site.folder.glob("files/*/*")):
        seen["files"][path.parent.name].append([path.name, path.read_text()])
    for letter in site.state.letters():
        seen["errors"][letter.job_id] = [f"{letter.error_type}: {letter.error_message}"]
    fences = dict(site.state.sql("SELECT job_id, state FROM core.processed_jobs"))
    endings = {
        "('SUCCESS',)": "done",
        "('IGNORED',)": "done",
        "('FAILURE',)": "failed",
        "done": "done",
        "dead": "failed",
    }
    for key in keys:
        *_, last = fences.get(key), *seen["endings"][key]
        seen["endings"][key] = [endings.get(last, "unfinished")]
    return seen
