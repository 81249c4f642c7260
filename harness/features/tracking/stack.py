"""Attribute a statement or a system call to the code that caused it, by reading the call stack."""

import dis
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cache
from types import CodeType, FrameType

from harness.failures.frames import is_application_file


class Role(Enum):
    """The role of a module on the stack in attributing an event."""

    application = auto()
    #: Imports, logging, messages and results, which work the same in a job.
    plumbing = auto()
    database = auto()
    cache = auto()
    asyncio = auto()
    library = auto()


_ROLES = {
    Role.plumbing: (
        *("importlib", "_frozen_importlib", "logging", "tempfile"),
        *("kombu", "celery.backends", "django_celery_results"),
    ),
    Role.database: ("sqlalchemy", "django.db.backends", "psycopg", "asyncpg", "pg8000"),
    Role.cache: ("redis", "valkey", "pymemcache", "memcache", "django.core.cache"),
    Role.asyncio: ("asyncio", "asgiref"),
}


@dataclass(slots=True)
class CallSite:
    """The callers of an event within a task's body.

    Attributes:
        frames: The application's frames, innermost first.
        lines: The line that each of them was at.
        functions: The names of all calling functions.
        roles: The roles of all callers.
        libraries: The roles between the event and the application's innermost frame.
    """

    frames: list[FrameType] = field(default_factory=list)
    lines: dict[FrameType, int] = field(default_factory=dict)
    functions: set[str] = field(default_factory=set)
    roles: set[Role] = field(default_factory=set)
    libraries: set[Role] = field(default_factory=set)


def find_tracer() -> FrameType | None:
    """Return the frame of Celery's tracer that is running the current task."""
    return next((frame for frame in _walk(sys._getframe(1)) if _is_tracer(frame)), None)


def is_in_body(start: FrameType) -> bool:
    """Return whether the caller is part of the body of the task that `start` traces, or whose tracer it has called."""
    tracer = None
    for frame in _walk(sys._getframe(1)):
        tracer = frame if _is_tracer(frame) else tracer
        if frame is start:
            return tracer is not None and _is_calling_body(tracer)
    return True  # another thread, to which the task has passed its context


def find_origin(tracer: FrameType | None, package: str) -> CallSite | None:
    """Return the origin of the current event, or None if it comes from one of Celery's hooks, signals or callbacks.

    Args:
        tracer: The result of `find_tracer` at the start of the run.
        package: The task's top-level package, which is the application's even if it is installed.
    """
    origin = CallSite()
    for frame in _walk(sys._getframe(1)):
        if frame is tracer:
            return origin if _is_calling_body(frame) else None
        names = frame.f_globals
        role = _get_role(names.get("__name__"), names.get("__file__"), package)
        origin.functions.add(frame.f_code.co_name)
        if role is Role.application:
            origin.frames.append(frame)
            origin.lines[frame] = frame.f_lineno
        elif role is not Role.library:
            origin.roles.add(role)
            if not origin.frames:
                origin.libraries.add(role)
    return origin  # another thread, to which the task has passed its context


def locate(filename: str, line: int) -> str:
    """Return `file:line`, relative to the working directory if the file is inside it."""
    return f"{_shorten(filename)}:{line}"


@cache
def _shorten(filename: str) -> str:
    try:
        return filename.removeprefix(os.getcwd() + os.sep)
    except OSError:  # the working directory has been deleted
        return filename


def _walk(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield `frame` and its callers, including those of the greenlet in which SQLAlchemy runs an awaited statement."""
    greenlet = None
    while frame is not None:
        yield frame
        frame = frame.f_back
        if frame is None and "greenlet" in sys.modules:
            greenlet = greenlet or sys.modules["greenlet"].getcurrent()
            if type(greenlet).__module__.startswith("sqlalchemy."):
                greenlet = greenlet.parent
                frame = greenlet.gr_frame


def _is_tracer(frame: FrameType) -> bool:
    return frame.f_code.co_name == "trace_task" and "fun" in frame.f_code.co_freevars


def _is_calling_body(tracer: FrameType) -> bool:
    """Tell the call of the task from those of hooks and callbacks, which can be the application's code too."""
    return tracer.f_lineno in _find_body_lines(tracer.f_code)


@cache
def _find_body_lines(tracer: CodeType) -> set[int | None]:
    return {each.positions.lineno for each in dis.get_instructions(tracer) if each.argval == "fun" and each.positions}


@cache
def _get_role(module: str | None, filename: str | None, package: str) -> Role:
    if is_application_file(filename, package):
        return Role.application
    names = f"{module}."
    return next(
        (role for role, roots in _ROLES.items() if any(names.startswith(f"{it}.") for it in roots)), Role.library
    )
