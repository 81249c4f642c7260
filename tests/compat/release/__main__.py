"""Check out a release, replace its package with the current one, and run its tests.

Other arguments go to pytest. Paths among them, such as tests/jobs, refer to the release's tree.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.compat.migration.releases import RELEASED, NoRelease, released
from tests.compat.release.rewrite import Renames
from tests.rigs.workers import ROOT

PACKAGE = ("harness", "alembic", "pytest_job_harness.py")
PLUGIN = Path(__file__).with_name("plugin.py")


def get_differences_file(release: str) -> Path:
    return ROOT / "tests" / "compat" / "releases" / release / "differences.toml"


def copy_current(name: str, tree: Path) -> None:
    """Replace a file or folder of the release with the current one."""
    if (ROOT / name).is_dir():
        shutil.rmtree(tree / name)
        shutil.copytree(ROOT / name, tree / name)
    else:
        shutil.copy2(ROOT / name, tree / name)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.release", description=__doc__, allow_abbrev=False)
    recorded = [name for name in RELEASED if get_differences_file(name).exists()]
    parser.add_argument("--release", choices=recorded, default=recorded[-1])
    parser.add_argument("--changed", action="store_true", help="only examples, and tests since edited or deleted")
    options, pytest_arguments = parser.parse_known_args()
    differences = get_differences_file(options.release)
    with tempfile.TemporaryDirectory(prefix="release-") as folder:
        try:
            tree = released(options.release, Path(folder)).tree
        except NoRelease as error:
            parser.error(str(error))
        is_before_split = RELEASED[options.release].revision < "0044"
        renames = Renames.read(differences.with_name("renamed.toml"), is_before_split=is_before_split)
        for file in (*tree.glob("tests/**/*.py"), *tree.glob("benchmarks/**/*.py")):
            file.write_text(renames.rewrite(file.read_text()))
        for name in (*PACKAGE, *tomllib.loads(differences.read_text())["current"]):
            copy_current(name, tree)
        shutil.copy(PLUGIN, tree / "release_plugin.py")
        command = [sys.executable, "-m", "pytest", "-p", "release_plugin", f"--differences={differences}"]
        command += ["--continue-on-collection-errors", *([f"--changed-in={ROOT}"] if options.changed else [])]
        # pytest-asyncio warns about a configuration that does not mention it, and warnings are errors.
        environment = os.environ | {"PYTHONPATH": str(tree), "PYTEST_ADDOPTS": "-p no:asyncio"}
        return subprocess.call([*command, *pytest_arguments], cwd=tree, env=environment)


if __name__ == "__main__":
    sys.exit(main())
