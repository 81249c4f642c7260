"""Run a campaign against another commit."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.compat.migration.releases import released
from tests.rigs.workers import ROOT


def run_on_revision(revision: str, module: str, arguments: list[str]) -> int:
    """Run `python -m module` in that commit's tree, with the current tests. Return its exit code."""
    with tempfile.TemporaryDirectory() as folder:
        tree = released(revision, Path(folder)).tree
        shutil.rmtree(tree / "tests")
        (tree / "tests").symlink_to(ROOT / "tests")
        environment = os.environ | {"PYTHONPATH": str(tree)}
        return subprocess.run([sys.executable, "-m", module, *arguments], cwd=tree, env=environment).returncode
