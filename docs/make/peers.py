"""Generate the table and chart of other job queues from the results of `make bench NAME=peers`.

`python docs/make/peers.py` writes both: docs/explanation/peers.md, docs/pictures/peers.svg.
"""

import json
import re
from pathlib import Path
from typing import Any

from svg import Drawing

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "peers" / "results.json"
PAGE = ROOT / "docs" / "explanation" / "peers.md"
PLACE = re.compile(r"(<!-- measured: [^\n]*-->\n).*?(<!-- /measured -->)", re.S)
BROKERS = {"redis": "Redis", "rabbitmq": "RabbitMQ"}
#: Display names.
NAMES = {
    "unfenced": "plain Celery",
    "handwritten": "hand-written fence",
    "dbos": "DBOS",
    "harness": "harness",
    "together": "harness, `together=100`",
    "lists": "harness, `Batch`",
    "batches": "celery-batches",
    "dramatiq": "Dramatiq",
    "procrastinate": "Procrastinate",
    "pgqueuer": "PgQueuer",
    "pgbench": "`pgbench`, no queue",
}


def table(record: dict[str, Any]) -> str:
    """Return the conditions and results of each broker as Markdown."""
    return "\n".join(_section(label, record[broker]) for broker, label in BROKERS.items() if broker in record)


def _section(broker: str, found: dict[str, Any]) -> str:
    kinds = ("before", "after", "error")
    lines = [
        f"## {broker}",
        "",
        f"Measured {found['at']}, {found['rounds']} rounds. {found['machine']}. {found['servers']}.",
        "",
        "| | jobs/s | × the harness | CPU ms per job | killed before COMMIT | killed after COMMIT | exception |",
        "|---|---|---|---|---|---|---|",
    ]
    for name, one in _by_speed(found):
        title = f"{NAMES[name]} {one['version']}".strip()
        cells = [title, "{:.0f} [{:.0f}, {:.0f}]".format(*one["rate"]), f"{_relative(found, one):.1f}"]
        # pgbench has no jobs, and its sessions are gone when their time is asked for.
        cells.append("" if name == "pgbench" else f"{one['microseconds'][0] / 1000:.1f}")
        cells += [one["effects"].get(kind, "") for kind in kinds]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _relative(found: dict[str, Any], one: dict[str, Any]) -> float:
    return float(one["rate"][0] / found["contenders"]["harness"]["rate"][0])


def chart() -> Drawing:
    """Draw a bar chart of the throughputs on each broker."""
    record = json.loads(RESULTS.read_text(encoding="utf-8"))
    groups = {label: _bars(record[broker]) for broker, label in BROKERS.items() if broker in record}
    most = max(ratio for bars in groups.values() for _, ratio, _, _ in bars)
    said = " ".join(
        f"{label}: {'; '.join(f'{name} {ratio:.1f}, {text}' for name, ratio, _, text in bars)}."
        for label, bars in groups.items()
    )
    height = sum(44 + 30 * len(bars) for bars in groups.values())
    drawing, top = Drawing("peers", 760, height, "Throughput relative to the harness", said), 0
    for label, bars in groups.items():
        heading = f"{label}: throughput relative to the harness, and the outcome of three injected failures"
        drawing.label(10, top + 20, heading, at="start")
        top += 34
        for name, ratio, kind, text in bars:
            length = max(3, round(350 * ratio / most))
            drawing.label(180, top + 16, name, at="end")
            drawing.box(190, top, length, 22, kind=kind)
            drawing.label(198 + length, top + 16, f"{ratio:.1f}", at="start")
            drawing.label(232 + length, top + 16, text, at="start", soft=True)
            top += 30
        top += 10
    return drawing


def _bars(found: dict[str, Any]) -> list[tuple[str, float, str, str]]:
    """Return each bar's name, ratio, style and label."""
    return [(_plain(name), _relative(found, one), *_promise(name, one)) for name, one in _by_speed(found)]


def _by_speed(found: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    return sorted(found["contenders"].items(), key=lambda item: -item[1]["rate"][0])


def _plain(name: str) -> str:
    return NAMES[name].replace("`", "")


def _promise(name: str, one: dict[str, Any]) -> tuple[str, str]:
    """Return the bar's style and its label."""
    if not one["effects"]:
        return "frame", "PostgreSQL alone" if name == "pgbench" else "failures not injected"
    others = sorted(set(one["effects"].values()) - {"once"})
    if not others:
        return "good", "exactly once"
    return "wait", "at least once" if others == ["repeated"] else " or ".join(others)


if __name__ == "__main__":
    import pictures

    text = PAGE.read_text(encoding="utf-8")
    made = table(json.loads(RESULTS.read_text(encoding="utf-8")))
    PAGE.write_text(PLACE.sub(lambda place: f"{place[1]}{made}{place[2]}", text), encoding="utf-8")
    (pictures.FOLDER / "peers.svg").write_text(chart().svg(), encoding="utf-8")
