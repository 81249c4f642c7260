"""List the frames of a traceback, and find the application's among them."""

import os
import re
import sysconfig
import textwrap
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

#: Maximum number of application frames to show, innermost last.
MAX_FRAMES = 5
#: The most exceptions that a stack describes, and the frames that they share. Sentry rejects an event over 1 MB.
MAX_ERRORS = 25
_MAX_STACK_FRAMES = 400
#: As frames spell it: Python resolves no link in the path from which it imports.
HARNESS_FOLDER = os.path.dirname(os.path.dirname(__file__)) + "/"
_STDLIB = sysconfig.get_paths()["stdlib"] + "/"
_IMPORTED_AT = time.time()
#: The folder of an installed file, and its top-level package.
_INSTALLED = re.compile(r"(.*/(?:site|dist)-packages)/([^/.]+)")
#: The application's top-level packages that are installed like libraries.
_installed_packages: set[str] = set()
#: Python's own files and a checkout of the harness, in a traceback that another machine has stored.
_ELSEWHERE = re.compile(
    r"/lib/python\d[^/]*/(?!(?:site|dist)-packages/)"
    r"|/harness/(?:arguments|brokers|canvas|core|db|delivery|failures|features|jobs|observe|outcomes|relay|schema"
    r"|store|tracking|transaction|worker)/"
)


def is_application_file(filename: str | None, package: str = "") -> bool:
    """Return whether a file belongs to the application, rather than to the harness, Python or a library.

    An installed file does if its distribution defines a job, or if it is in the top-level `package`.
    """
    if not filename or filename.startswith((HARNESS_FOLDER, "<")):
        return False
    if "-packages/" in filename and (installed := _INSTALLED.match(filename)):
        return installed[2] in _installed_packages or installed[2] == package
    return not filename.startswith(_STDLIB)


def is_installed(filename: str) -> bool:
    """Return whether a file is in a folder of installed packages."""
    return _INSTALLED.match(filename) is not None


def note_job_file(filename: str | None) -> None:
    """Count the package that defines a job as the application's, with the other packages of its distribution."""
    installed = _INSTALLED.match(filename or "")
    if installed is None or installed[2] in ("celery", "harness", *_installed_packages):
        return
    folder, package = installed.groups()
    _installed_packages.add(package)
    for record in Path(folder).glob("*.dist-info/RECORD"):  # importlib.metadata would look at every file of each
        with suppress(OSError):  # another package's list need not be readable
            packages = set(re.findall(r"^[^/.,\n]+", record.read_text("utf-8", "replace"), re.MULTILINE))
            if package in packages:
                _installed_packages.update(packages)


def predates_process(filename: str) -> bool:
    """Return whether a file exists, and was last written before this process imported the harness."""
    try:
        return Path(filename).stat().st_ctime < _IMPORTED_AT  # a deploy may preserve the modification time
    except OSError:
        return False


def list_frames(error: BaseException) -> list[str]:
    """Return `file:line in function` for each frame of the application, outermost first."""
    found = []
    for frame, line in traceback.walk_tb(error.__traceback__):
        code = frame.f_code
        if is_application_file(code.co_filename):
            found.append(f"{code.co_filename}:{line} in {code.co_name}")
    return found


def application_frames(text: str) -> str:
    """Return the application's frames from a formatted traceback, or an empty string."""
    text = re.sub(r"^ +(\| |\+.*)", "", text, flags=re.MULTILINE) if "Exception Group Traceback" in text else text
    frames = re.findall(r'^(  File "([^"\n]+)", line \d+.*(?:\n    .*)*)', text, re.MULTILINE)
    own = [frame for frame, path in frames if is_application_file(path) and not _ELSEWHERE.search(path)]
    return textwrap.dedent("\n".join(own[-MAX_FRAMES:]))


class StackFrame(NamedTuple):
    """One call. A formatted traceback does not name the `module`."""

    path: str
    line: int
    function: str
    source: str
    module: str | None = None


class RaisedError(NamedTuple):
    """One exception. `parent` is the position of the one that leads to it, through the attribute `link`."""

    module: str | None
    name: str
    frames: tuple[StackFrame, ...] = ()
    parent: int | None = None
    link: str | None = None
    is_group: bool = False


#: An exception, followed by its causes and members.
Stack = tuple[RaisedError, ...]


def capture_stack(exc: BaseException) -> Stack:
    """Describe an exception and its causes without a message or a variable. Return an empty stack if that fails."""
    with suppress(BaseException):  # the application's exception can raise anything when it is read
        found: list[tuple[BaseException, int | None, str | None]] = [(exc, None, None)]
        for position, (error, _, _) in enumerate(found):
            for link, inner in _list_links(error):
                if len(found) < MAX_ERRORS and not any(inner is known for known, _, _ in found):
                    found.append((inner, position, link))
        return tuple(
            RaisedError(
                module=None if type(error).__module__ == "builtins" else str(type(error).__module__),
                name=type(error).__qualname__,
                frames=_capture_frames(error, _MAX_STACK_FRAMES // len(found)),
                parent=parent,
                link=link,
                is_group=isinstance(error, BaseExceptionGroup),
            )
            for error, parent, link in found
        )
    return ()


def _list_links(error: BaseException) -> list[tuple[str, BaseException]]:
    """Return the exceptions that Python prints with this one, and the attribute that holds each."""
    links = []
    if error.__cause__ is not None:
        links.append(("__cause__", error.__cause__))
    elif error.__context__ is not None and not error.__suppress_context__:
        links.append(("__context__", error.__context__))
    if isinstance(error, BaseExceptionGroup):
        links += [(f"exceptions[{number}]", member) for number, member in enumerate(error.exceptions[:MAX_ERRORS])]
    return links


def _capture_frames(error: BaseException, limit: int) -> tuple[StackFrame, ...]:
    """Return the frames, outermost first. Over `limit`, leave out those in the middle."""
    calls = list(traceback.walk_tb(error.__traceback__))
    if len(calls) > limit:
        calls = calls[: limit // 2] + calls[-(limit // 2) :]
    frames = []
    for frame, line in calls:
        code = frame.f_code
        source = traceback.FrameSummary(code.co_filename, line, code.co_name).line
        module = frame.f_globals.get("__name__")
        frames.append(
            StackFrame(code.co_filename, line or 0, code.co_name, source or "", module if type(module) is str else None)
        )
    return tuple(frames)
