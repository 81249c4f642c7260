"""Faults during a backlog of short jobs. With the harness, each one hits a job inside a bundle."""

from pathlib import Path

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig
from tests.rigs.workers import until

JOBS = 300


def drain_backlog(rig: Rig) -> None:
    worker = rig.worker = rig.make_worker(rig.case)
    worker.launch()
    until(Path(rig.expand("{file}")).exists, 150, "the fault fires, which on the harness requires a bundle")
    if rig.case.send[0].kwargs["how"] in ("worker", "quit"):
        until(lambda: not worker.alive, 60, "the worker exits")
        worker.kill()
        worker.start()


def in_backlog(name: str, way: int, how: str) -> Case:
    return Case(
        f"bundled: {name}",
        way,
        f"once, in a backlog of {JOBS} short jobs",
        [Send("short", {"how": how, "marker": "{file}"}, JOBS)],
        JOBS,
        before=Rig.stop_worker,
        inject=drain_backlog,
        settings={"worker_prefetch_multiplier": 4},
        environment={"FAILURES_BUNDLES": "1"},
        seconds=90,
    )


CASES = [
    in_backlog("child killed", 1, "kill"),
    in_backlog("hard limit", 1, "hang"),
    in_backlog("worker killed", 2, "worker"),
    in_backlog("exception", 5, "raise"),
    in_backlog("connection ended", 8, "disconnect"),
    in_backlog("cold shutdown", 9, "quit"),
]
