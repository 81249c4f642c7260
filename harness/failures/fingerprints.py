"""Compute the fingerprint that groups failures into causes. Mutes and Sentry's groups depend on it, so it is stable."""

import hashlib
from pathlib import Path
from types import CodeType

from harness.core.text import type_name
from harness.failures.frames import is_application_file, is_installed
from harness.failures.statements import describe_statement

#: A function, and the offset of its current instruction.
_Frame = tuple[CodeType, int]


def fingerprint(exc: BaseException) -> str:
    """Hash the exception's type and the application statements that led to it, or else its origin.

    An exception that the application caught and wrapped counts too, since one `raise` may wrap unrelated errors.
    """
    try:
        place = _describe_application(exc) or _describe_origin(exc)
        wrapped = exc.__cause__ or exc.__context__
        if wrapped is not None and (origin := _describe_application(wrapped)):
            place += f" from {type_name(wrapped)} {origin}"
    except BaseException:
        place = ":"
    return hashlib.sha256(f"{type_name(exc)} {place}".encode("utf-8", "replace")).hexdigest()[:16]


def _describe_application(exc: BaseException) -> str:
    own = (frame for frame in _list_frames(exc) if is_application_file(frame[0].co_filename))
    frames = (frame for frame in own if not is_installed(frame[0].co_filename))  # which stored causes leave out
    return " ".join(sorted({describe_place(*frame) for frame in frames}))


def _describe_origin(exc: BaseException) -> str:
    """Return the statement that raised the error."""
    frames = _list_frames(exc)
    return describe_place(*frames[-1]) if frames else ":"


def _list_frames(exc: BaseException) -> list[_Frame]:
    frames = []
    tb = exc.__traceback__
    while tb is not None:
        frames.append((tb.tb_frame.f_code, tb.tb_lasti))
        tb = tb.tb_next
    return frames


def describe_place(code: CodeType, offset: int) -> str:
    """Return the file, the function and the words of the statement at a bytecode offset."""
    return f"{Path(code.co_filename).name}:{code.co_name}:{describe_statement(code, offset)}"
