"""A slice of the pairs campaign, and tests of its plan and its oracle."""

from __future__ import annotations

import subprocess
import sys
from itertools import combinations, product
from pathlib import Path
from typing import Any

import pytest

from harness.options import OPTIONS
from tests.campaigns.pairs import oracle, plan
from tests.campaigns.pairs.case import Case, Stack
from tests.campaigns.pairs.options import build_keywords
from tests.campaigns.pairs.run import pairs
from tests.campaigns.runner.brokers import BROKERS, each_broker
from tests.campaigns.runner.command import Run
from tests.rigs.servers import Servers, pgbouncer_missing, skip_if_missing
from tests.rigs.workers import ROOT

NAMES = [option.name for option in OPTIONS]


@each_broker
def test_slice_keeps_every_promise(servers: Servers, broker: str, tmp_path: Path) -> None:
    skip_if_missing(pgbouncer_missing())
    seed = 1 + list(BROKERS).index(broker)
    report = pairs(Run(servers, broker, tmp_path, seed), plan.plan_slice(seed))
    assert report.broken == {}
    assert report.counts["cases"] >= 25


def test_new_option_needs_a_row() -> None:
    with pytest.raises(LookupError, match="Add a row for novelty"):
        plan.list_options([*NAMES, "novelty"])


@pytest.mark.parametrize("row", plan.list_options())
def test_row_sets_its_option(row: str) -> None:
    name = row.partition("/")[0]
    assert name in {"policy", *build_keywords(Case("case", "atomic", row, "none", "delay", "success", 1))}


@pytest.mark.parametrize("strength", [2, 3])
def test_array_covers_exactly_what_the_rules_allow(strength: int) -> None:
    options = ["none", "lock", "effects", "together/calls"]
    factors = plan.list_factors() | {"option": options, "second": options, "burst": [1]}
    factors |= {"send": ["delay", "sql"], "event": ["success", "killed"]}
    stacks = [Stack("django", "prefork", "direct"), Stack("sessions", "gevent", "pgbouncer")]
    names = [name for name in factors if name not in Stack._fields]
    allowed = [
        row
        for stack, *values in product(stacks, *(factors[name] for name in names))
        for row in [dict(zip(names, values, strict=True)) | stack._asdict()]
        if plan.is_allowed(row)
    ]
    chosen = [
        {name: getattr(case, name) for name in names} | stack._asdict()
        for stack, cases in plan.cover(factors, stacks, strength, 1, "case").items()
        for case in cases
    ]

    def list_covered(rows: list[dict[str, Any]]) -> set[Any]:
        swapped = [row | {"option": row["second"], "second": row["option"]} for row in rows]
        return {each for row in (*rows, *swapped) for each in combinations(row.items(), strength)}

    assert all(row in allowed for row in chosen)
    assert list_covered(chosen) == list_covered(allowed)


@pytest.mark.process
def test_oracle_imports_nothing_of_the_product() -> None:
    script = "import sys, tests.campaigns.pairs.oracle; sys.exit('harness' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=False).returncode == 0


def build_healthy() -> dict[str, Any]:
    """Return the record of two jobs with one lock, each of which succeeded at its second attempt."""
    ids = ["case-0", "case-1"]
    send = {"key": "a", "queue": "urgent", "at": 10.0, "delay": 1.5, "priority": None, "follower": None}
    job = {"state": "done", "attempts": 2, "merged_into": None, "waiting_for": None, "result": "case", "cli": "done"}
    return {
        "sends": [send | {"number": number, "id": job_id} for number, job_id in enumerate(ids)],
        "runs": [
            {"id": job_id, "attempt": attempt, "how": how, "start": start, "end": start + 0.5, "priority": None}
            for (attempt, how, job_id), start in zip(
                [(attempt, how, job_id) for attempt, how in ((1, "Down"), (2, "returned")) for job_id in ids],
                (12.0, 13.0, 14.0, 15.0),
                strict=True,
            )
        ],
        "jobs": {job_id: dict(job) for job_id in ids},
        "effects": [{"job_id": job_id, "note": "effect"} for job_id in ids],
        "results": dict.fromkeys(ids, "SUCCESS"),
        **{name: [] for name in ("letters", "acts", "copies")},
    }


@pytest.mark.parametrize(
    ("promise", "spoil"),
    [
        (None, lambda seen: None),
        ("outcome", lambda seen: seen["runs"].append(seen["runs"][0] | {"id": "stray", "start": 20.0, "end": 21.0})),
        ("effects", lambda seen: seen["effects"].pop()),
        ("effects", lambda seen: seen["effects"].append(seen["effects"][0])),
        ("callbacks", lambda seen: seen["sends"][0].update(follower="after case-0")),
        ("overlap", lambda seen: seen["runs"][2].update(end=15.2)),
        ("early", lambda seen: seen["runs"][0].update(start=11.0)),
        ("attempts", lambda seen: seen["runs"][2].update(attempt=3)),
        ("attempts", lambda seen: seen["jobs"]["case-0"].update(attempts=1)),
        ("surfaces", lambda seen: seen["jobs"]["case-0"].update(cli="dead")),
        ("surfaces", lambda seen: seen["results"].update({"case-1": "RETRY"})),
        ("erasure", lambda seen: seen["copies"].append("inbox")),
    ],
)
def test_oracle_names_the_broken_promise(promise: str | None, spoil: Any) -> None:
    seen = build_healthy()
    spoil(seen)
    history = oracle.History(Case("case", "atomic", "lock", "status", "countdown", "error", 2), seen)
    assert [name for name, check in oracle.CHECKS.items() if list(check(history))] == ([promise] if promise else [])
