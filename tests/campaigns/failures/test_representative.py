"""A sample of the failures campaign: the command runs, counts correctly and is fair to plain Celery."""

import json
from contextlib import nullcontext
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.campaigns.failures import __main__ as command
from tests.campaigns.failures import rig
from tests.campaigns.failures.case import Case
from tests.campaigns.failures.count import Row
from tests.campaigns.failures.lanes import lanes
from tests.campaigns.failures.report import faults, last_line
from tests.campaigns.failures.saved import SavedResults
from tests.campaigns.failures.scenarios import ALL
from tests.rigs.servers import Servers

CASES = ("child killed each time", "compressed bomb", "same id, two tasks", "forged relay headers")


@pytest.fixture
def lab(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "Servers", lambda: servers)
    monkeypatch.setattr(command, "closing", nullcontext)  # other tests still use these servers
    monkeypatch.setattr(rig, "FailingWorker", rig.ForkedFailingWorker)


def test_plain_celery_passes_baseline_scenarios(lab: None) -> None:
    names = ("child killed once", "connection ended in the work", "same id, other payload", "body is no JSON")
    words = ["--broker", "redis", "--side", "plain", "--json", *(f"--only={name}" for name in names)]
    run = CliRunner().invoke(command.main, words)
    assert run.exit_code == 0, run.output
    columns = ("effects", "dropped", "lost", "doubled")
    rows = {row["case"]: [row[name] for name in columns] for row in json.loads(run.stdout)["rows"]}
    assert [rows[name] for name in names] == [[1, 0, 0, 0], [1, 0, 0, 0], [2, 0, 0, 0], [0, 1, 0, 0]]


def test_sample_scenarios_pass_on_redis(lab: None, tmp_path: Path) -> None:
    page = tmp_path / "FAILURES.md"
    words = ["--broker", "redis", "--side", "harness", "--json", *(f"--only={name}" for name in CASES)]
    run = CliRunner().invoke(command.main, [*words, "--logs", str(tmp_path / "logs"), "--page", str(page)])
    assert run.exit_code == 0, run.output
    found = json.loads(run.stdout)
    assert found["last_line"] == "cases: 4 lost: 0 doubled: 0 without evidence: 0"
    assert found["not_as_expected"] == []
    rows = {row["case"]: row for row in found["rows"]}
    assert set(rows) == set(CASES)
    assert (rows["child killed each time"]["letters"], rows["child killed each time"]["effects"]) == (2, 0)
    assert rows["compressed bomb"]["reasons"] == {"undecodable": 1}
    assert "| compressed bomb |" in page.read_text()


def test_saved_rows_are_not_rerun(tmp_path: Path) -> None:
    case, other = Case("c", 1, "s"), Case("other", 1, "s")
    made = SavedResults(tmp_path / "rows", [case, other])
    made.add(Row(case, "harness", "redis", sent=1, effects=1, reasons={"x": 1}))
    made.add(Row(case, "harness", "rabbitmq", lost=1))
    made.add(Row(case, "plain", "redis", lost=1))
    made.add(Row(other, "plain", "redis", fault="not run"))
    read = SavedResults(tmp_path / "rows", [case, other])
    assert read.rows == made.rows
    left = lanes([case, other], ("redis", "rabbitmq"), has=read.has)
    assert {(lane.side, lane.broker, one.name) for lane in left for one in lane.cases} == {
        ("harness", "rabbitmq", "c"),
        ("plain", "rabbitmq", "c"),
        ("harness", "redis", "other"),
        ("harness", "rabbitmq", "other"),
        ("plain", "redis", "other"),
        ("plain", "rabbitmq", "other"),
    }
    read.add(Row(case, "harness", "rabbitmq", sent=1, effects=1))
    assert SavedResults(tmp_path / "rows", [case, other]).has(case, "harness", "rabbitmq")


def test_scenario_names_are_unique_and_failure_modes_are_known() -> None:
    assert len({case.name for case in ALL}) == len(ALL) > 90
    assert {case.way for case in ALL} <= set(range(1, 17))


@pytest.mark.parametrize(
    ("row", "fault"),
    [
        ({"lost": 1}, True),
        ({"doubled": 1}, True),
        ({"without_evidence": 1}, True),
        ({"fault": "2 effects instead of 1"}, True),
        ({}, False),
        ({"side": "plain", "lost": 5}, False),
        ({"side": "plain", "fault": "not run"}, True),
    ],
)
def test_fault_classification(row: dict[str, object], fault: bool) -> None:
    made = Row(Case("c", 1, "s"), **({"side": "harness", "broker": "redis"} | row))  # type: ignore[arg-type]
    assert bool(faults([made])) is fault
    assert last_line([made]).endswith("without evidence: 1") is ("without_evidence" in row)
