"""A virtual environment with only the project's wheel and what a page tells its reader to install.

The development environment has packages, such as psycopg 3, that hide faults from the other tests. This one borrows
exactly the required distributions from it, so it downloads none of them.
"""

import fcntl
import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import venv
from contextlib import contextmanager
from importlib.metadata import Distribution, distribution
from pathlib import Path

from packaging.requirements import Requirement

from tests.rigs.workers import ROOT, until

PROJECT = "celery-job-harness"
#: Variables that would point the reader's programs at the test's own code or servers.
_UNSET = re.compile(r"PYTHONPATH|DJANGO_.*|CELERY_.*|HARNESS_.*|DATABASE_URL|VIRTUAL_ENV|PYTEST_.*|COVERAGE_.*")


def build_wheel(shared):
    """Build and unpack the wheel once for all the processes of a test run, which then share its bytecode."""
    folder = shared / "wheel"
    with (shared / "wheel.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not list(folder.glob("*.whl")):
            command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", folder, ROOT]
            subprocess.run(command, check=True, capture_output=True)
            shutil.unpack_archive(*folder.glob("*.whl"), folder / "unpacked", "zip")
    [wheel] = folder.glob("*.whl")
    return wheel


class CleanEnvironment:
    """A reader's terminal in the folder `project`."""

    def __init__(self, folder, wheel):
        self.project = folder / "project"
        self.project.mkdir()
        self._root = folder / "venv"
        self._wheel = wheel
        self._installed = set()
        self._terminals = itertools.count(2)
        venv.create(self._root, symlinks=True)
        self._packages = Path(sysconfig.get_path("purelib", vars={"base": str(self._root)}))
        self.variables = {name: value for name, value in os.environ.items() if not _UNSET.fullmatch(name)}
        self.variables |= {"PATH": f"{self._root / 'bin'}{os.pathsep}{os.defpath}", "COLUMNS": "80"}
        self.variables["PYTHONUNBUFFERED"] = "1"  # as on a terminal

    def run(self, line, typed="", codes=(0,)):
        """Run a line of a page and return its output. It must exit with one of the `codes`."""
        words = shlex.split(line, comments=True)
        if words[:2] == ["pip", "install"]:
            for wanted in words[2:]:
                self._install(Requirement(wanted.removeprefix("../")))
            return ""
        if words[0] == ".":
            listing = self._call(["sh", "-c", f"{shlex.join(words)} && env -0"])
            self.variables = dict(entry.split("=", 1) for entry in listing.split("\0") if entry)
            return ""
        return self._call(words, typed, codes)

    def _call(self, words, typed="", codes=(0,)):
        options = {"cwd": self.project, "env": self.variables, "capture_output": True, "text": True, "timeout": 300}
        done = subprocess.run(words, input=typed, **options)
        assert done.returncode in codes, f"{shlex.join(words)}\n{done.stdout}{done.stderr}"
        return done.stdout

    @contextmanager
    def start(self, line, ready="ready."):
        """Run a worker or `harness dev` in another terminal, and yield its log once it is ready."""
        log = self.project.with_name(f"terminal{next(self._terminals)}.log")
        with log.open("w") as output:
            options = {"cwd": self.project, "env": self.variables, "stdin": subprocess.DEVNULL, "stdout": output}
            process = subprocess.Popen(shlex.split(line, comments=True), stderr=output, **options)
        try:
            until(lambda: ready in log.read_text() or process.poll() is not None, 300, "the worker is ready")
            assert process.poll() is None
            yield log
            assert process.poll() is None
        finally:
            process.send_signal(signal.SIGTERM)
            try:
                process.wait(120)
            finally:
                process.kill()
                print(log.read_text())

    def _install(self, requirement):
        name = re.sub(r"[-_.]+", "-", requirement.name).lower()
        for extra in ("", *requirement.extras):
            if (name, extra) in self._installed:
                continue
            self._installed.add((name, extra))
            if not extra:
                self._add(name)
            for needed in map(Requirement, self._find(name).requires or ()):
                if needed.marker.evaluate({"extra": extra}) if needed.marker else not extra:
                    self._install(needed)

    def _find(self, name):
        if name != PROJECT:
            return distribution(name)
        return next(Distribution.discover(name=name, path=[str(self._packages)]))

    def _add(self, name):
        if name == PROJECT:
            for entry in self._wheel.with_name("unpacked").iterdir():
                (self._packages / entry.name).symlink_to(entry)
            return
        found = distribution(name)
        for entry in {file.parts[0] for file in found.files} - {"..", "__pycache__"}:
            if not (self._packages / entry).exists():
                (self._packages / entry).symlink_to(found.locate_file(entry))
        for script in found.entry_points.select(group="console_scripts"):
            program = self._root / "bin" / script.name
            call = f"import sys, {script.module}\nsys.exit({script.module}.{script.attr}())"
            program.write_text(f"#!{self._root / 'bin' / 'python'}\n{call}\n")
            program.chmod(0o755)
