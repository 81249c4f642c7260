"""The alerting rules fire and clear, and refer only to existing metrics and commands."""

import re
import subprocess
from pathlib import Path
from typing import Any

import click
import pytest
from click.shell_completion import split_arg_string
from ruamel.yaml import YAML

from harness.ops.cli.main import harness as commands
from harness.ops.metrics.collector import KINDS, METRICS, OPEN_STATUSES
from harness.ops.metrics.queries import INBOX_STATES
from harness.store.monitoring.heartbeats import BEAT, RECEIVER, RELAY

FILE = Path(__file__).resolve().parents[3] / "deploy" / "prometheus" / "rules.yml"
RULES: list[dict[str, Any]] = YAML(typ="safe").load(FILE)["groups"][0]["rules"]
LABELS = {figure.name: figure.labels for figure in METRICS}
VALUES = {"status": OPEN_STATUSES, "state": INBOX_STATES, "role": (RELAY, RECEIVER, BEAT), "kind": KINDS}
#: For each rule: a series, a healthy value and a value that must alert.
CASES = {
    "HarnessDeadLetters": ('harness_dead_letters{consumer="s/pay",reason="exhausted",status="pending_review"}', 0, 3),
    "HarnessNewReason": ('harness_dead_letters{consumer="s/pay",reason="exhausted",status="pending_review"}', 0, 3),
    "HarnessDeadLetterTooOld": ("harness_dead_letters_oldest_age_seconds", 80_000, 90_000),
    "HarnessDeadLettersSurfaced": ('harness_dead_letters_surfaced{consumer="s/pay"}', 0, 1),
    "HarnessKeysBlocked": ("harness_blocked_keys", 0, 1),
    "HarnessJobsOverdue": ('harness_inbox_jobs{consumer="s/pay",state="overdue"}', 0, 1),
    "HarnessJobTooOld": ("harness_inbox_oldest_age_seconds", 80_000, 90_000),
    "HarnessJobHung": ('harness_stalled{kind="hung",name="pay"}', 0, 1),
    "HarnessScheduleMissed": ('harness_stalled{kind="missed",name="nightly"}', 0, 1),
    "HarnessQueueUnattended": ('harness_stalled{kind="unattended",name="reports"}', 0, 9),
    "HarnessFencesTooShort": ("harness_inbox_oldest_age_seconds", 400_000, 500_000),
    "HarnessRelayGone": ('harness_heartbeat_age_seconds{role="relay"}', 15, 1_000_000),
    "HarnessReceiverGone": ('harness_heartbeat_age_seconds{role="receiver",name="orders"}', 15, 121),
    "HarnessSourceWaits": ('harness_source_oldest_age_seconds{source="given-up"}', 60, 901),
    "HarnessBeatGone": ('harness_heartbeat_age_seconds{role="beat",name="harness.prune"}', 300, 601),
    "HarnessAuditUnsealed": ("harness_audit_unsealed_age_seconds", 60, 901),
    "HarnessAuditBroken": ('harness_alerts_open{kind="audit"}', 0, 1),
    "HarnessAlertsUndelivered": ('harness_alerts_undelivered{channel="ops"}', 0, 2),
    "HarnessNotMeasured": ('harness_scrape_success{part="inbox"}', 1, 0),
    "HarnessMetricsGone": ("harness_scrape_success", 1, "_"),
}


@pytest.mark.process
@pytest.mark.prometheus
def test_each_rule_fires_and_clears(tmp_path: Path) -> None:
    """promtool simulates ten healthy minutes, twenty unhealthy ones and a recovery."""
    assert [rule["alert"] for rule in RULES] == list(CASES)
    tests = []
    for name, (series, well, ill) in CASES.items():
        bare, _, labels = series.removesuffix("}").partition("{")
        full = f'{bare}{{service="s"{"," + labels if labels else ""}}}'
        rows = [{"series": full, "values": f"{well}x9 {ill}x19 {well}x30"}]
        if name == "HarnessFencesTooShort":
            rows.append({"series": 'harness_fences_kept_seconds{service="s"}', "values": "604800x60"})
        if name == "HarnessBeatGone":  # a service that never ran beat must not alert
            rows.append({"series": f'{bare}{{service="without",role="beat"}}', "values": " ".join(["Inf"] * 60)})
        # Count the firing alerts, because promtool's own alert test would require every label and text.
        asked = f'count(ALERTS{{alertname="{name}",alertstate="firing"}}) or vector(0)'
        expected = {"9m": 0, "23m": 1, "55m": 0}
        tests.append(
            {
                "interval": "1m",
                "input_series": rows,
                "promql_expr_test": [
                    {"expr": asked, "eval_time": time, "exp_samples": [{"value": value, "labels": "{}"}]}
                    for time, value in expected.items()
                ],
            }
        )
    file = tmp_path / "test.yml"
    with file.open("w") as out:
        YAML().dump({"rule_files": [str(FILE)], "evaluation_interval": "1m", "tests": tests}, out)
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: str(rule["alert"]))
def test_rule_uses_existing_metrics_and_labels(rule: dict[str, Any]) -> None:
    used = re.findall(r"\b(harness_\w+)(?:\{(.*?)\})?", rule["expr"])
    for name, chosen in used:
        for label, value in re.findall(r'(\w+)="(\w+)"', chosen):
            assert label in LABELS[name]
            assert value in VALUES[label]
    name = used[0][0]
    grouped = re.search(r"by \((.*?)\)", rule["expr"])
    kept = grouped[1].split(", ") if grouped else LABELS[name]
    assert set(kept) <= set(LABELS[name])
    for text in rule["annotations"].values():
        assert set(re.findall(r"\$labels\.(\w+)", text)) <= set(kept)
        for line in re.findall(r"-A yourapp harness ([^,]+)", re.sub(r"\{\{.*?\}\}", "exhausted", text)):
            command: click.Command = commands
            words = split_arg_string(line)
            while isinstance(command, click.Group) and words and words[0] in command.commands:
                command = command.commands[words.pop(0)]
            command.make_context(command.name, words)  # raises UsageError for unknown arguments


@pytest.mark.process
@pytest.mark.prometheus
def test_cancelled_jobs_and_expected_errors_fire_no_rule(tmp_path: Path) -> None:
    rows = [
        {"series": 'harness_dead_letters{service="s",reason="revoked",status="pending_review"}', "values": "0x9 3x30"},
        {"series": 'harness_dead_letters{service="s",reason="exhausted",status="pending_review"}', "values": "5x40"},
        {"series": 'harness_dead_letters_expected{service="s",reason="exhausted"}', "values": "5x40"},
        {"series": 'harness_scrape_success{service="s"}', "values": "1x40"},
    ]
    test = {"interval": "1m", "input_series": rows, "promql_expr_test": [{"expr": "ALERTS", "eval_time": "20m"}]}
    with (file := tmp_path / "test.yml").open("w") as out:
        YAML().dump({"rule_files": [str(FILE)], "tests": [test]}, out)
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr
