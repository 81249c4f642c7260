"""Generate the table of reasons in docs/howto/runbook.md: `python -m tests.project.docs.reasons_table`."""

import re

from harness.failures.failure import Reason
from harness.failures.reasons import ADVICE
from tests.project.docs.pages import DOCS

PAGE = DOCS / "howto" / "runbook.md"
PLACE = re.compile(r"(<!-- reasons: [^\n]*-->\n).*?(<!-- /reasons -->)", re.S)


def table() -> str:
    """Render one Markdown row per reason."""
    lines = ["| reason | what happened | is a replay safe? | do this |", "|---|---|---|---|"]
    for reason, advice in ADVICE.items():
        do = f"**{advice.do}** {advice.more}".rstrip()
        # outcome_unknown has its own section on the page.
        anchor = "" if reason is Reason.outcome_unknown else f' <a id="{reason}"></a>'
        lines.append(f"| `{reason}`{anchor} | {advice.said} | {advice.safe} | {do} |")
    return "\n".join(lines) + "\n"


def written() -> str:
    """Return the table that is currently on the page."""
    found = PLACE.search(PAGE.read_text(encoding="utf-8"))
    assert found is not None, "the page has no table markers"
    return found[0].removeprefix(found[1]).removesuffix(found[2])


if __name__ == "__main__":
    text = PAGE.read_text(encoding="utf-8")
    PAGE.write_text(PLACE.sub(lambda found: found[1] + table() + found[2], text), encoding="utf-8")
