"""Play all cases of one stack at once, and write what happened to `seen.json`.

This is a process of its own, so that it sends and reads with the revision under test.
"""

from __future__ import annotations

import json
import time
import traceback
from collections import defaultdict
from typing import Any

from tests.campaigns.pairs import journal, surfaces
from tests.campaigns.pairs.app import CASES, STACK, companion, harness, transaction
from tests.campaigns.pairs.script import Script

TICK = 0.2
#: Jobs are late once nothing has happened for this many seconds, and this many probes have overtaken them. The probes
#: make the verdict independent of the machine's load.
QUIET, QUIET_PROBES = 20.0, 10
#: Seconds without any progress after which the worker counts as stuck.
STUCK = 60.0
_LETTERS = """
SELECT id, task, job_id, reason, status, attempts, replays, error_type, left(error_message, 200) AS error,
    resolved_at IS NULL AS is_open
FROM core.dead_letters ORDER BY id
"""
_LEFT = """
SELECT * FROM (
    SELECT 'inbox' AS place, job_id, relay_error AS detail FROM core.inbox
    UNION ALL SELECT 'holders', job_id, name FROM core.holders
    UNION ALL SELECT 'unique_jobs', job_id, name FROM core.unique_jobs  -- pruning removes those of cancelled jobs
        WHERE job_id NOT IN (SELECT job_id FROM core.audit_log WHERE action = 'cancelled' AND job_id IS NOT NULL)
    UNION ALL SELECT 'processed_jobs', job_id, state FROM core.processed_jobs WHERE state IN ('waiting', 'claimed')
) rows WHERE NOT starts_with(job_id, 'probe-')
"""


class View:
    """What the scripts know, refreshed once for each round."""

    def __init__(self) -> None:
        self.runs: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self.letters: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self.statuses: dict[str, Any] = {}
        self.states: dict[str, str] = {}
        self.phases: set[str] = set()
        #: The number of probes that have finished. One is under way at a time.
        self.probes = 0
        self.is_stalled = self.is_stuck = False
        self._journal, self._sent_probes, self._wanted_probes = journal.Reader(), 0, 0
        self.note_progress()

    def note_progress(self) -> None:
        self._changed_at = self._alive_at = time.monotonic()
        self._probes_then = self.probes

    @property
    def is_probing(self) -> bool:
        return self._sent_probes > self.probes

    def ask_for_probes(self, count: int) -> int:
        """Return the value of `probes` at which `count` new ones will have finished."""
        self._wanted_probes = self._sent_probes + count
        return self._wanted_probes

    def refresh(self, scripts: list[Script]) -> None:
        time.sleep(TICK)
        before = self._journal.offset, self.states
        ids = [send.id for script in scripts if script.case.level != "tracked" for send in script.sends]
        # In this order, a job that has ended is never seen without its dead letter or its last run.
        self.statuses = harness.status_many(ids)
        self.states = {job_id: str(status.state) for job_id, status in self.statuses.items()}
        self.letters = _group(surfaces.sql(_LETTERS), "task")
        self.read_runs()
        if before != (self._journal.offset, self.states) or self.is_stalled:
            self.note_progress()
        self._probe()
        now = time.monotonic()
        self.is_stuck |= now - self._alive_at > STUCK
        is_overtaken = now - self._changed_at > QUIET and self.probes - self._probes_then >= QUIET_PROBES
        self.is_stalled = self.is_stuck or is_overtaken

    def log_error(self) -> None:
        traceback.print_exc()

    def read_runs(self) -> None:
        self._journal.read()
        self.runs = _group(list(self._journal.runs.values()), "case")

    def _probe(self) -> None:
        if self.is_probing:
            if surfaces.sql("SELECT 1 FROM ledger WHERE job_id = :id", id=f"probe-{self._sent_probes}"):
                self.probes, self._alive_at = self._sent_probes, time.monotonic()
        elif self.probes < self._wanted_probes or time.monotonic() - self._changed_at > QUIET / 2:
            self._sent_probes, self._alive_at = self._sent_probes + 1, time.monotonic()
            with transaction() as session:
                harness.enqueue(session, companion.s("probe", "probe"), job_id=f"probe-{self._sent_probes}")


def _group(rows: list[dict[str, Any]], by: str) -> dict[str, list[dict[str, Any]]]:
    grouped = defaultdict(list)
    for row in rows:
        grouped[row[by]].append(row)
    return grouped


def _advance_restart(view: View, scripts: list[Script]) -> None:
    """Restart the workers once only the cases that need it are left, and some of their jobs are running."""
    if "restarting" not in view.phases:
        if all(script.awaits_restart for script in scripts):
            view.phases.add("restarting")
    elif not journal.is_set("restart"):
        names = [script.case.name for script in scripts if script.case.event == "restart"]
        if not names or any(view.runs[name] for name in names) or view.is_stalled:
            journal.set_flag("restart")
    elif "restarted" not in view.phases:
        view.note_progress()
        if journal.is_set("restarted"):
            view.phases.add("restarted")


def _drain(view: View) -> list[dict[str, Any]]:
    """Wait for the callbacks and the cleanup that follow the last outcomes, and return the rows that remain."""
    target = view.ask_for_probes(3)
    while True:
        view.refresh([])
        left = surfaces.sql(_LEFT)
        if (view.probes >= target and not left) or view.is_stalled:
            break
    while view.is_probing and not view.is_stuck:
        view.refresh([])
    return left


def main() -> None:
    if STACK.adapter == "django":
        import django

        django.setup()
    view = View()
    scripts = [Script(case, view) for case in CASES]
    playing = {script: script.play() for script in scripts}
    while playing:
        for script, steps in list(playing.items()):
            if next(steps, StopIteration) is StopIteration:
                del playing[script]
        if playing:
            _advance_restart(view, list(playing))
            view.refresh(list(playing))
    seen: dict[str, Any] = {"left": _drain(view), "is_stuck": view.is_stuck}
    journal.set_flag("finished")
    while not journal.is_set("stopped"):  # so that no callback or result is still on its way
        time.sleep(TICK)
    view.read_runs()
    effects = _group(surfaces.sql("SELECT task, job_id, note FROM ledger"), "task")
    for script in scripts:
        name, ids = script.case.name, [send.id for send in script.sends]
        script.seen |= {"runs": view.runs[name], "effects": effects[name], "results": surfaces.read_results(ids)}
    seen |= {
        "cases": {script.case.name: script.seen for script in scripts},
        "letters": surfaces.sql(_LETTERS),
        "alerts": surfaces.sql("SELECT subject, title FROM core.alerts"),
        "metrics": surfaces.read_metrics(),
    }
    (journal.get_folder() / "seen.json").write_text(json.dumps(seen, indent=1))


if __name__ == "__main__":
    main()
