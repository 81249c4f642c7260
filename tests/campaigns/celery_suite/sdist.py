"""Fetch the installed Celery's tests from its source distribution. The wheel has none."""

from __future__ import annotations

import re
import subprocess
import sys
import tarfile
from pathlib import Path

import celery

#: Ignored by Git, so Celery's code is never committed.
CACHE = Path(__file__).resolve().parents[3] / ".celery-suite"


def fetch() -> Path:
    """Return the directory that contains Celery's test package `t`, downloading it once per version."""
    folder = CACHE / celery.__version__
    if not (folder / "t").exists():
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"]
        wanted = ["--no-binary", "celery", f"celery=={celery.__version__}", "--dest", str(CACHE)]
        subprocess.run([*pip, *wanted], check=True)
        _unpack_tests(CACHE / f"celery-{celery.__version__}.tar.gz", folder)
    return folder


def _unpack_tests(archive: Path, folder: Path) -> None:
    """Extract only the tests. The package itself would shadow the installed one."""
    with tarfile.open(archive) as sdist:
        for member in sdist.getmembers():
            member.name = member.name.partition("/")[2]
            if member.isfile() and re.match(r"t/(integration/)?[^/]+$", member.name):
                content = sdist.extractfile(member)
                assert content is not None
                path = folder / member.name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content.read())
