"""With an application's default settings, mypy and pyright report each incorrect use and nothing else."""

from __future__ import annotations

import inspect
import json
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, get_args, get_origin, get_overloads

import pytest

from harness import Harness
from harness.deprecated.names import SETTINGS
from harness.settings import Duration, SettingKeywords, Settings, Strings

pytestmark = pytest.mark.process
HERE = Path(__file__).parent
ROOT = HERE.parents[2]
WRONG = HERE / "wrong.py"
FILES = [HERE / "right.py", HERE / "right_async.py", WRONG, HERE / "wrong_async.py"]
Found = dict[str, set[int]]


def mypy() -> Found:
    """Return the lines with mypy errors, by file. The cache is kept between runs."""
    cache = ROOT / ".mypy_cache" / "users"
    options = ["--strict", "--config-file=", "--ignore-missing-imports", "--no-error-summary", "--hide-error-context"]
    options += ["--enable-error-code", "unused-awaitable"]
    command = [sys.executable, "-m", "mypy", *options, "--cache-dir", str(cache), *map(str, FILES)]
    out = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert out.returncode in (0, 1), out.stdout + out.stderr
    found: Found = {}
    for name, line in re.findall(r"^(.+?):(\d+): error:", out.stdout, re.MULTILINE):
        found.setdefault(Path(name).name, set()).add(int(line))
    return found


def pyright() -> Found:
    """Return the lines with pyright errors, by file."""
    options = ["--outputjson", "--level", "error", "--pythonpath", sys.executable]
    command = [sys.executable, "-m", "pyright", *options, *map(str, FILES)]
    out = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)
    assert out.returncode in (0, 1), out.stdout + out.stderr
    report = json.loads(out.stdout)
    assert report["summary"]["filesAnalyzed"] == len(FILES), report["summary"]
    found: Found = {}
    for one in report["generalDiagnostics"]:
        if one["severity"] == "error":
            found.setdefault(Path(one["file"]).name, set()).add(one["range"]["start"]["line"] + 1)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("check", [mypy, pyright])
def test_mypy_flags_only_incorrect_usage(check: Callable[[], Found]) -> None:
    marked: Found = {}
    for file in FILES:
        for number, line in enumerate(file.read_text().splitlines(), 1):
            if line.endswith("  # error"):
                marked.setdefault(file.name, set()).add(number)
    assert marked.keys() == {"wrong.py", "wrong_async.py"}
    assert check() == marked


def test_package_has_py_typed_marker() -> None:
    import harness

    assert (Path(harness.__file__).parent / "py.typed").is_file()


def test_job_decorator_declares_every_option() -> None:
    bound, unbound = (inspect.signature(overload).parameters for overload in get_overloads(Harness.job)[1:])
    for option in Harness.get_job_options():
        assert bound[option.name] == unbound[option.name]
        assert f"harness.job({option.name}=" in WRONG.read_text(), "Add a wrong value of this option to wrong.py."


def test_harness_declares_a_keyword_for_every_setting() -> None:
    names = {field.alias or name for name, field in Settings.model_fields.items()}
    assert SettingKeywords.__annotations__.keys() == names | SETTINGS.keys()


def flatten(hint: Any) -> set[Any]:
    """Return the classes and literal values that a hint consists of."""
    return {get_origin(hint) or hint}.union(*(flatten(part) for part in get_args(hint) if not isinstance(part, list)))


def test_keywords_accept_what_their_settings_accept() -> None:
    for name, field in Settings.model_fields.items():
        setting, keyword = flatten(field.annotation), flatten(SettingKeywords.__annotations__[field.alias or name])
        if object in keyword or name == "alert_severity":
            continue
        needed = {part for part in setting if part in (bool, int, type(None)) or isinstance(part, str)}
        needed |= set(get_args(Duration)) if float in setting else set()
        needed |= {Strings} if {tuple, str} <= setting else set()
        assert needed <= keyword, name
