"""Pass a bootstep's receivers, pipes and shared memory to the pool processes that are spawned instead of forked."""

import mmap
import os
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from typing import IO, Any, Self

import billiard
from billiard.reduction import DupFd

#: Picklable functions that a spawned process calls before it imports the app. Only a test's worker has any.
BEFORE_IMPORT: list[Callable[[], object]] = []


def is_spawning(worker: Any) -> bool:
    """Return whether a prefork pool or embedded beat of Celery's `worker` would start in a new interpreter."""
    return getattr(worker, "pool_start_method", "fork") != "fork" or billiard.get_start_method() != "fork"


def on_spawn(worker: Any, function: Callable[..., object], *arguments: object) -> None:
    """Have each spawned pool process call `function(harness, *arguments)` after `worker_process_init`.

    The function and its arguments are pickled whenever a process starts.
    """
    get_calls(worker).append((function, arguments))


def get_calls(worker: Any) -> list[tuple[Callable[..., object], tuple[object, ...]]]:
    """Return the calls of `on_spawn`, in order."""
    return vars(worker).setdefault("harness_on_spawn", [])  # type: ignore[no-any-return]


@dataclass(frozen=True)
class Current:
    """An argument of `on_spawn` that arrives as the result of `read`, which is called when the process starts."""

    read: Callable[[], object]

    def __reduce__(self) -> tuple[Any, ...]:
        return _receive_value, (self.read(),)


def _receive_value(value: object) -> object:
    return value


@dataclass(frozen=True)
class Descriptor:
    """A file descriptor, which arrives in a spawned process as an `int`."""

    number: int

    def __reduce__(self) -> tuple[Any, ...]:
        return _receive_descriptor, (DupFd(self.number),)


def _receive_descriptor(duplicate: Any) -> int:
    number: int = duplicate.detach()
    os.set_inheritable(number, False)
    return number


def map_shared_memory(worker: Any, size: int) -> mmap.mmap:
    """Return `size` zero bytes that the pool shares with the worker. The result may be passed to `on_spawn`."""
    return _FileMemory(size) if is_spawning(worker) else mmap.mmap(-1, size)


class _FileMemory(mmap.mmap):
    """Shared memory with a descriptor, through which another interpreter can map it."""

    _file: IO[bytes]

    def __new__(cls, size: int) -> Self:
        file = _open_unnamed_file()
        file.truncate(size)
        self = super().__new__(cls, file.fileno(), size)
        self._file = file
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return mmap.mmap, (Descriptor(self._file.fileno()), len(self))

    def __del__(self) -> None:
        self._file.close()


def _open_unnamed_file() -> IO[bytes]:
    if hasattr(os, "memfd_create"):  # a container may have no writable folder
        return open(os.memfd_create("harness"), "r+b")
    return tempfile.TemporaryFile()
