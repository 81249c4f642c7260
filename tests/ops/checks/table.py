"""Generate the table in docs/reference/checks.md: `python -m tests.ops.checks.table`."""

import re
from pathlib import Path

from harness.ops.checks.finding import AtStartup, Check, Severity
from harness.ops.checks.run import CHECKS

PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference" / "checks.md"
PLACE = re.compile(r"(<!-- checks: [^\n]*-->\n).*?(<!-- /checks -->)", re.S)


def table() -> str:
    """Render the checks that can be broken, by what a starting worker does, and then the others."""
    breakable = [check for check in CHECKS.values() if _describe_breaks(check)]
    fatal = [check for check in breakable if check.start is AtStartup.exits]
    others = [check for check in CHECKS.values() if check not in breakable]
    return "\n".join(
        [
            _render_breakable("Checks that stop a worker if they are broken", fatal),
            _render_breakable("Other checks that can be broken", [each for each in breakable if each not in fatal]),
            "### Checks that at most warn\n",
            *(f"- `{check.name}`: {check.about}" for check in others),
            "",
        ]
    )


def _render_breakable(heading: str, checks: list[Check]) -> str:
    rows = [f"| `{check.name}` | {_cell(check.about)} | {_cell(_describe_breaks(check))} |" for check in checks]
    return "\n".join([f"### {heading}", "", "| Check | Subject | If it is broken |", "|---|---|---|", *rows, ""])


def _describe_breaks(check: Check) -> str:
    """Return the consequence of each broken result. The command prints those of the warnings, and every fix."""
    return "<br>".join(each.means for each in check.diagnoses if each.verdict is Severity.broken)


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
