"""The README's table of costs quotes the results, and only figures of at least nine rounds."""

import re

from benchmarks.processes import ROOT
from benchmarks.recording import RESULTS, read_record

RATIO = re.compile(r"\d+\.\d\d")


def list_quoted_ratios() -> list[str]:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    costs = readme.partition("\n## Costs\n")[2].partition("\n## ")[0]
    return [ratio for line in costs.splitlines() if line.startswith("|") for ratio in RATIO.findall(line)]


def test_each_ratio_in_the_readme_is_a_published_median_of_nine_rounds():
    medians = {
        figure.value.partition(" [")[0]
        for section in read_record(RESULTS).figures.values()
        for figure in section
        if figure.published and figure.details.get("rounds", 0) >= 9
    }
    quoted = list_quoted_ratios()
    assert quoted
    assert [ratio for ratio in quoted if ratio not in medians] == []
