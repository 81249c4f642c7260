"""Find the application's frames in a traceback."""

import re
import sys
import sysconfig
import textwrap
import time
import traceback
from collections.abc import Container
from pathlib import Path

#: Maximum number of application frames to show, innermost last.
MAX_FRAMES = 5
HARNESS_FOLDER = str(Path(__file__).resolve().parents[1]) + "/"
_STDLIB = sysconfig.get_paths()["stdlib"] + "/"
_IMPORTED_AT = time.time()
#: The top-level packages that define jobs and are installed like libraries. Stored fingerprints ignore them.
INSTALLED_PACKAGES: set[str] = set()
#: Frames of libraries, of Python itself and of the harness.
_FOREIGN = re.compile(
    r"site-packages|dist-packages|/lib/python\d|<frozen "
    r"|/harness/(?:brokers|canvas|core|db|delivery|features|jobs|relay|schema|store|tracking|transaction|worker)/"
)


def is_application_file(filename: str) -> bool:
    """Return whether a file belongs to the application, rather than the harness, Python or an installed package."""
    installed = "/site-packages/" in filename or "/dist-packages/" in filename
    return not (installed or filename.startswith((HARNESS_FOLDER, _STDLIB, "<")))


def predates_process(filename: str) -> bool:
    """Return whether a file exists, and was last written before this process imported the harness."""
    try:
        return Path(filename).stat().st_ctime < _IMPORTED_AT  # a deploy may preserve the modification time
    except OSError:
        return False


def note_job_module(name: str) -> None:
    """Count the top-level package of a job's module as the application's, wherever it is installed."""
    package = name.partition(".")[0]
    file = getattr(sys.modules.get(name), "__file__", None)
    if file and not is_application_file(file) and package not in ("celery", "harness"):
        INSTALLED_PACKAGES.add(package)


def is_own_code(filename: str | None, module: object, packages: Container[str]) -> bool:
    """Return whether a file is the application's, or the name of its `module` is in one of the top-level `packages`."""
    return is_application_file(filename or "<built-in>") or str(module).partition(".")[0] in packages


def list_frames(error: BaseException, package: str) -> list[str]:
    """Return `file:line in function` for each frame of the application, outermost first.

    The modules of the top-level `package` belong to the application even if it is installed like a library.
    """
    found = []
    for frame, line in traceback.walk_tb(error.__traceback__):
        code = frame.f_code
        if is_own_code(code.co_filename, frame.f_globals.get("__name__"), [package]):
            found.append(f"{code.co_filename}:{line} in {code.co_name}")
    return found


def application_frames(text: str) -> str:
    """Return the application's frames from a formatted traceback, or an empty string."""
    text = re.sub(r"^ +(\| |\+.*)", "", text, flags=re.MULTILINE) if "Exception Group Traceback" in text else text
    frames = re.findall(r'^  File "[^"\n]+", line \d+.*(?:\n    .*)*', text, re.MULTILINE)
    own = [frame for frame in frames if not _FOREIGN.search(frame.partition("\n")[0])]
    return textwrap.dedent("\n".join(own[-MAX_FRAMES:]))
