"""The cases that read and change stored jobs. Their size is the number of dead letters, and of waiting jobs."""

import logging
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace

import httpx2
from celery import Celery

from benchmarks.servers import Stage
from benchmarks.width.measure import LARGER, Case, timed
from harness import Harness
from tests.campaigns.console.load import FENCES, Load, fill
from tests.rigs.dead_letters import SERVICE, Place
from tests.rigs.servers import Databases

#: The commands, pages and routes whose time should not depend on the size of the tables.
COMMANDS = (
    *("dead-letters list", "dead-letters list --argument account=7", "dead-letters list --error answer"),
    *("dead-letters show 7", "dead-letters causes", "job job-7", "inbox", "runs", "audit list", "status", "trends"),
    "metrics",
)
PAGES = (
    *("/", "/causes", "/dead-letters", "/dead-letters?q=answer", "/dead-letters/7", "/jobs?state=scheduled"),
    *("/jobs?id=job-7", "/runs", "/trends", "/limits", "/audit", "/system"),
)
ROUTES = (
    *("/dead-letters", "/dead-letters?argument=account:7", "/dead-letters/7", "/causes", "/jobs/job-7", "/inbox"),
    *("/audit", "/metrics"),
)
#: Each task has a hundredth of the dead letters and of the waiting jobs, and an action uses them up.
_tasks = (f"pay{number}" for number in range(11, 100) if number % 10)


@dataclass(frozen=True)
class Site:
    """A filled database, and the ways to it."""

    load: Load
    client: httpx2.Client
    harness: Harness

    def run(self, *words: str) -> None:
        command = [sys.executable, "-m", "celery", *words]
        done = subprocess.run(command, cwd=self.load.folder, env=self.load.environment, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"celery {' '.join(words)} failed: {done.stdout[-500:]}{done.stderr[-500:]}")

    def command(self, line: str) -> None:
        self.run("-A", "shop", "harness", *line.split())

    def get(self, path: str) -> None:
        self.client.get(path).raise_for_status()

    def replay(self) -> None:
        logging.getLogger("harness").setLevel(logging.ERROR)  # each replay would warn that no worker is running
        letters = self.harness.dead_letters()
        if not (found := letters.list(task=next(_tasks), limit=1000)):
            raise RuntimeError("There is no dead letter to replay.")
        for letter in found:
            letters.replay(letter.id)


@contextmanager
def open_sites(stage: Stage, size: int) -> Iterator[dict[int, Site]]:
    """Provide a site of the usual size and a larger one, by their sizes."""
    with ExitStack() as stack:
        yield {rows: stack.enter_context(_open_site(stage, rows)) for rows in (size, LARGER * size)}


@contextmanager
def _open_site(stage: Stage, rows: int) -> Iterator[Site]:
    place = Place(Databases(stage.postgres.url).make())
    fill(place, rows, rows)
    place.run(FENCES, count=rows)
    place.database.dispose()
    (folder := stage.folder / f"site-{rows}").mkdir()
    load = Load(place, folder, stage.broker.url)
    # HARNESS_DATABASE_URL names the stage's own database, and would override `database_url=`.
    harness = Harness(Celery(SERVICE, set_as_current=False), sessions=place.database.engine)
    with (
        closing(harness),
        load.console() as url,
        httpx2.Client(base_url=url, headers=load.headers, timeout=300, follow_redirects=True) as client,
    ):
        yield Site(load, client, harness)


def list_python_cases(sites: dict[int, Site]) -> Iterator[Case]:
    size = min(sites)
    yield Case("dead_letters().list()", size, timed(lambda n: sites[n].harness.dead_letters().list()), is_flat=True)
    yield Case("dead_letters().count()", size, timed(lambda n: sites[n].harness.dead_letters().count()))
    yield Case("dead_letters().replay()", size, timed(lambda n: sites[n].replay()))
    yield Case("status()", size, timed(lambda n: sites[n].harness.status("job-7")), is_flat=True)
    many = timed(lambda n: sites[n].harness.status_many(f"job-{number}" for number in range(n // 20)))
    yield Case("status_many()", size, many)


def list_cli_cases(sites: dict[int, Site]) -> Iterator[Case]:
    size = min(sites)

    def reading(line: str) -> Case:
        return Case(line, size, timed(lambda n: sites[n].command(line)), is_flat=True)

    def acting(line: str) -> Case:
        return Case(line, size, timed(lambda n: sites[n].command(f"{line} --task {next(_tasks)} --yes")))

    plain = timed(lambda n: sites[n].run("inspect", "--help"))
    yield replace(reading("dead-letters list --help"), name="--help, against Celery's without an app", plain=plain)
    with_app = timed(lambda n: sites[n].run("-A", "shop", "inspect", "--help"))
    yield replace(reading("dead-letters list --help"), name="--help, against Celery's with the app", plain=with_app)
    yield from map(reading, COMMANDS)
    yield acting("dead-letters replay")
    yield acting("dead-letters discard --note obsolete")
    yield acting("inbox cancel --note obsolete")


def list_api_cases(sites: dict[int, Site]) -> Iterator[Case]:
    return (_build_request(sites, f"/api/v1{route}") for route in ROUTES)


def list_console_cases(sites: dict[int, Site]) -> Iterator[Case]:
    return (_build_request(sites, page) for page in PAGES)


def _build_request(sites: dict[int, Site], path: str) -> Case:
    return Case(path, min(sites), timed(lambda n: sites[n].get(path)), is_flat=True)
