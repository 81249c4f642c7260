"""Write the tables of patches into PATCHES.md: `python -m tests.project.patch_tables`."""

import re

from harness.ops.checks.private_names import PRIVATE_NAMES
from tests.project.patches import INSPECTIONS, PATCHES
from tests.rigs.workers import ROOT

PAGE = ROOT / "PATCHES.md"


def build_table(head, rows):
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows)) + "\n"


def link(modules):
    return ", ".join(f"`{module}`" for module in modules)


def build_page():
    verified = [(f"`{module}`", ", ".join(f"`{name}`" for name in names)) for module, names in PRIVATE_NAMES.items()]
    tables = (
        build_table(["Module", "Replaces", "Extent"], [(link(modules), *rest) for modules, *rest in PATCHES]),
        build_table(["Module", "Inspects"], [(link(modules), inspects) for modules, inspects in INSPECTIONS]),
        build_table(["Library module", "Names that a worker verifies"], verified),
    )
    between_marks = r"(?<=patch_tables -->\n).*(?=<!-- /patches -->)"
    return re.sub(between_marks, lambda _: "\n".join(tables), PAGE.read_text(), flags=re.DOTALL)


if __name__ == "__main__":
    PAGE.write_text(build_page())
