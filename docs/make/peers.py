"""Generate the table and chart of other job queues from the results of `make bench-peers`.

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


def table(found: dict[str, Any]) -> str:
    """Return the conditions and results as Markdown."""
    kinds = ("before", "after", "error")
    lines = [
        f"Measured {found['at']}, {found['rounds']} rounds. {found['machine']}. {found['servers']}.",
        "",
        "| | jobs/s | × plain Celery | × by CPU time | killed before COMMIT | killed after COMMIT | exception |",
        "|---|---|---|---|---|---|---|",
    ]
    for name, one in _by_speed(found):
        title = f"{NAMES[name]} {one['version']}".strip()
        cells = [title, f"{one['rate'][0]:.0f}", _ratio(one["ratio"])]
        if one["effects"]:
            cells += [_ratio(one["thrift"]), *(one["effects"][kind] for kind in kinds)]
        else:  # pgbench has no jobs, and its sessions are gone when their time is asked for
            cells += [""] * 4
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def _ratio(numbers: list[float]) -> str:
    value, low, high = numbers
    return f"{value:.1f} [{low:.1f}, {high:.1f}]"


def chart() -> Drawing:
    """Draw a bar chart of the throughputs."""
    found = json.loads(RESULTS.read_text(encoding="utf-8"))
    everybody = _by_speed(found)
    most = max(one["ratio"][0] for _, one in everybody)
    said = "; ".join(f"{_plain(name)} {one['ratio'][0]:.1f}: {_promise(one)[1]}" for name, one in everybody)
    drawing = Drawing(
        "peers",
        760,
        44 + 38 * len(everybody),
        "Throughput relative to plain Celery",
        f"{said}.",
    )
    drawing.label(10, 20, "Throughput relative to plain Celery, and the outcome of three injected failures", at="start")
    for number, (name, one) in enumerate(everybody):
        top, kind_text = 36 + 38 * number, _promise(one)
        length = max(3.0, 350 * one["ratio"][0] / most)
        drawing.label(180, top + 19, _plain(name), at="end")
        drawing.box(190, top, length, 28, kind=kind_text[0])
        drawing.label(198 + length, top + 19, f"{one['ratio'][0]:.1f}", at="start")
        drawing.label(232 + length, top + 19, kind_text[1], at="start", soft=True)
    return drawing


def _by_speed(found: dict[str, Any]) -> list[tuple[str, dict[str, Any]]]:
    return sorted(found["contenders"].items(), key=lambda item: -item[1]["ratio"][0])


def _plain(name: str) -> str:
    return NAMES[name].replace("`", "")


def _promise(one: dict[str, Any]) -> tuple[str, str]:
    """Return the bar's style and its label."""
    if not one["effects"]:
        return "frame", "PostgreSQL alone"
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
