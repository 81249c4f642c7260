"""Generate the table in docs/reference/checks.md: `python -m tests.ops.checks.table`."""

import re
from pathlib import Path

from harness.ops.checks.finding import AtStartup, Check
from harness.ops.checks.run import CHECKS

PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference" / "checks.md"
PLACE = re.compile(r"(<!-- checks: [^\n]*-->\n).*?(<!-- /checks -->)", re.S)


#: The heading of the checks that a starting worker treats in each way.
HEADINGS = {
    AtStartup.exits: "Checks that stop a worker if they are broken",
    AtStartup.logs: "Checks that a worker only logs",
    AtStartup.corrects: "Checks that a worker corrects",
    AtStartup.skipped: "Checks that only the command runs",
}


def table() -> str:
    """Render one table for each role in worker startup."""
    sections = []
    for start in AtStartup:
        checks = [check for check in CHECKS.values() if check.start is start]
        lines = [f"### {HEADINGS[start]}", "", "| Check | Subject | Consequence |", "|---|---|---|"]
        sections.append("\n".join([*lines, *map(_row, checks)]) + "\n")
    return "\n".join(sections)


def _row(check: Check) -> str:
    """Render a check with the consequence of each diagnosis. The command prints the fixes."""
    results = [f"**{diagnosis.verdict}:** {diagnosis.means}" for diagnosis in check.diagnoses]
    return f"| `{check.name}` | {_cell(check.about)} | {_cell('<br>'.join(results))} |"


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


def written() -> str:
    """Return the table that is currently on the page."""
    found = PLACE.search(PAGE.read_text(encoding="utf-8"))
    assert found is not None, "the page has no table markers"
    return found[0].removeprefix(found[1]).removesuffix(found[2])


if __name__ == "__main__":
    text = PAGE.read_text(encoding="utf-8")
    PAGE.write_text(PLACE.sub(lambda found: found[1] + table() + found[2], text), encoding="utf-8")
