"""Generate the table in docs/reference/checks.md: `python -m tests.ops.checks.table`."""

import re
from pathlib import Path

from harness.ops.checks.finding import AtStartup, Check, Diagnosis, Severity
from harness.ops.checks.run import CHECKS

PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference" / "checks.md"
PLACE = re.compile(r"(<!-- checks: [^\n]*-->\n).*?(<!-- /checks -->)", re.S)


def table() -> str:
    """Render one Markdown row per diagnosis, grouped by check."""
    lines = ["| Check | Subject | Result | At worker startup | Consequence and fix |", "|---|---|---|---|---|"]
    for check in CHECKS.values():
        name, about = f"`{check.name}`", _cell(check.about)
        for answer in check.diagnoses:
            text = _cell(f"{answer.means} **{answer.do}**")
            lines.append(f"| {name} | {about} | {answer.verdict} | {at_start(check, answer)} | {text} |")
            name = about = ""
    return "\n".join(lines) + "\n"


def at_start(check: Check, answer: Diagnosis) -> AtStartup:
    """Return a starting worker's reaction to this diagnosis."""
    refuses = check.start is AtStartup.exits and answer.verdict is not Severity.broken
    return AtStartup.logs if refuses else check.start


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
