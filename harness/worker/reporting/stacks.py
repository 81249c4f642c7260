"""Read the Python stack of a running task: its frames, and none of its values.

Nothing is recorded when a task starts. A prefork process writes its stack to a pipe when it is signalled, and on the
other pools the task's frames are in this process.
"""

import asyncio
import faulthandler
import os
import re
import select
import signal
import sys
import time
import traceback
from collections.abc import Iterable
from contextlib import suppress
from itertools import dropwhile
from types import FrameType
from typing import Any

from harness.failures.frames import is_application_file
from harness.outcomes.status import Frame
from harness.worker.spawning.inheritance import Descriptor

#: Python ignores both signals by default, so a process that has no handler survives them. Go's runtime takes SIGURG.
ASK = signal.SIGWINCH
DUMP = signal.SIGXFSZ
#: Seconds to wait for the Python handler of `ASK`, and then for the C handler of `DUMP`.
ASK_TIMEOUT = 0.3
DUMP_TIMEOUT = 1.0
#: The number of innermost frames that are kept, which is also `faulthandler`'s limit.
MAX_FRAMES = 100
#: The functions through which a pool calls a task. The first two have its ID in `uuid`.
_ENTRIES = ("trace_task", "trace_job", "run_bundle")
_LINE = r'  File "(.*)", line (\d+) in (.*)$'


class StackPipe:
    """The pipe through which prefork processes report their stacks. Create it before the pool starts."""

    def __init__(self, ends: tuple[int, int] | None = None) -> None:
        self._reader, self._writer = ends or os.pipe()
        os.set_blocking(self._writer, False)

    def __reduce__(self) -> tuple[Any, ...]:
        return StackPipe, ((-1, Descriptor(self._writer)),)

    def close(self) -> None:
        os.close(self._reader)
        os.close(self._writer)

    def install_handlers(self, **_: Any) -> None:
        """Make this pool process answer `read`."""
        signal.signal(ASK, self._write)
        signal.siginterrupt(ASK, False)
        faulthandler.register(DUMP, self._writer, all_threads=False)

    def _write(self, number: int, frame: FrameType | None) -> None:
        with suppress(Exception):  # it would be raised in the task
            frames = reversed(_walk(frame)[-MAX_FRAMES:])
            lines = (f'{os.getpid()}  File "{file}", line {line} in {function}\n' for file, line, function in frames)
            os.write(self._writer, "".join(lines).encode(errors="replace"))

    def read(self, pid: int) -> list[Frame]:
        """Return the stack of a pool process, or an empty list if it does not answer.

        A Python handler cannot run during a call to C. `faulthandler` can, but is safe only while the stack is still.
        """
        self._receive(0.0)  # late answers to earlier requests
        for number, prefix, timeout in ((ASK, pid, ASK_TIMEOUT), (DUMP, f"(?:{pid})?", DUMP_TIMEOUT)):
            with suppress(ProcessLookupError):
                os.kill(pid, number)
            # A process that leaves its C call answers twice.
            answers = re.split(r"Stack \(most recent call first\):", self._receive(timeout))
            for answer in answers:
                if lines := re.findall(f"^{prefix}{_LINE}", answer, re.MULTILINE)[:MAX_FRAMES]:
                    return _trim(Frame(file, int(line), function) for file, line, function in reversed(lines))
        return []

    def _receive(self, timeout: float) -> str:
        """Wait for output, and read it until it pauses: `faulthandler` writes a few bytes at a time."""
        poll = select.poll()
        data = b""
        end = time.monotonic() + timeout + DUMP_TIMEOUT
        poll.register(self._reader, select.POLLIN)
        while time.monotonic() < end and poll.poll(100 if data else timeout * 1000):
            data += os.read(self._reader, 1 << 16)
        return data.decode(errors="replace")


def read_own_stack(pool: Any, job_id: str) -> list[Frame]:
    """Return the stack of a task that runs in a thread or greenlet of this process, or an empty list."""
    greenlets = [*(getattr(pool, "_pool_map", None) or {}).values()]
    for top in (*sys._current_frames().values(), *(greenlet.gr_frame for greenlet in greenlets)):
        frames = (frame for frame, _ in traceback.walk_stack(top)) if top else ()
        if any(frame.f_code.co_name in _ENTRIES and frame.f_locals.get("uuid") == job_id for frame in frames):
            return _trim(_walk(top))[-MAX_FRAMES:]
    return []


def _walk(top: FrameType | None) -> list[Frame]:
    """Return a stack, outermost first. An event loop that waits is replaced by the coroutines that it waits for."""
    frames = [frame for frame, _ in traceback.walk_stack(top)][::-1] if top else []
    for at, frame in enumerate(frames):
        task = frame.f_locals.get("future") if frame.f_code.co_name == "run_until_complete" else None
        awaited: Any = task.get_coro() if isinstance(task, asyncio.Task) else None
        if awaited is not None and not getattr(awaited, "cr_running", True):
            del frames[at + 1 :]
            while getattr(awaited, "cr_frame", None):
                frames.append(awaited.cr_frame)
                awaited = awaited.cr_await
            break
    return [Frame(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name) for frame in frames]


def _trim(stack: Iterable[Frame]) -> list[Frame]:
    """Drop the frames of the worker that precede the application's code, if the stack has any of that."""
    frames = [*stack]
    frames = [*dropwhile(lambda frame: frame.function not in _ENTRIES, frames)] or frames
    return [*dropwhile(lambda frame: not is_application_file(frame.file), frames)] or frames
