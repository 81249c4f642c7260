"""Base class for servers that run as children of this process.

Each server has a private folder with its data, `log`, `lock` and `state.json` (port and password). It runs in its own
session, so Ctrl-C reaches it only through `Service.stop`. On Linux it also exits when this process dies.
"""

import fcntl
import json
import os
import secrets
import signal
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import IO, ClassVar, Self

from harness.dev.process import ProcessTree, ServiceError, free_port, port_is_free


class Service(ABC):
    """A server owned by this process. As a context manager, it starts and stops the server."""

    name: ClassVar[str]
    stop_signal: ClassVar[signal.Signals] = signal.SIGTERM
    start_timeout: ClassVar[float] = 60.0

    def __init__(self, folder: Path) -> None:
        self.folder = folder.absolute()
        self.port = 0
        self.password = ""
        self._process: ProcessTree | None = None
        self._lock: IO[str] | None = None

    # Implemented by each server.

    @property
    @abstractmethod
    def url(self) -> str:
        """The client URL, including the password. Stable across restarts."""

    @abstractmethod
    def _launch(self) -> ProcessTree:
        """Prepare the data and start the server."""

    @abstractmethod
    def _is_ready(self) -> bool:
        """Return whether the server accepts clients."""

    # Lifecycle.

    @property
    def running(self) -> bool:
        """Whether the server process is alive."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The process ID. Raises ServiceError if the server is not running."""
        if self._process is None or self._process.poll() is not None:
            raise ServiceError(f"{self.name} is not running")
        return self._process.pid

    @property
    def log(self) -> Path:
        """The server's log file."""
        return self.folder / "log"

    def start(self) -> Self:
        """Start the server, unless it is running, and wait until it accepts clients. Raises ServiceError on failure."""
        if self.running:
            return self
        if self._lock is None:
            self._lock = lock_folder(self.folder)
        try:
            self._load_state()
            self._process = self._launch()
            self._process.wait_until(self._is_ready, self.start_timeout, f"{self.name} accepts connections")
        except BaseException:
            self.stop()
            raise
        return self

    def stop(self, timeout: float = 30.0) -> None:
        """Stop the server gracefully, or forcibly after `timeout` seconds, and unlock its folder."""
        if self._process is not None:
            self._process.signal_and_wait(timeout, self.stop_signal)
            self._process.signal_and_wait(5.0, signal.SIGQUIT)
            self._process.kill_all()
            self._process = None
        if self._lock is not None:
            self._lock.close()
            self._lock = None

    def kill(self) -> None:
        """Simulate a crash with SIGKILL. The folder stays locked, and `start` recovers the committed data."""
        if self._process is not None:
            self._process.kill_all()

    def restart(self) -> Self:
        """Stop gracefully and start again on the same address."""
        self.stop()
        return self.start()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _load_state(self) -> None:
        """Load the saved port and password, or choose and save new ones."""
        path = self.folder / "state.json"
        state = json.loads(path.read_text()) if path.exists() else {}
        self.password = state.get("password") or secrets.token_urlsafe(24)
        self.port = state.get("port") or free_port()
        self._clean_up_previous_run()
        if not port_is_free(self.port):
            self.port = free_port()
        wanted = {"port": self.port, "password": self.password}
        if state != wanted:
            write_secret(path, json.dumps(wanted))

    def _clean_up_previous_run(self) -> None:
        """Wait for a server from a just-killed run to release the port."""
        deadline = time.monotonic() + 5
        while not port_is_free(self.port) and time.monotonic() < deadline:
            time.sleep(0.05)


def lock_folder(folder: Path) -> IO[str]:
    """Create a private folder and lock it until the returned file is closed.

    Raises:
        ServiceError: The folder cannot be created, or another process holds the lock.
    """
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = (folder / "lock").open("a+")
    except PermissionError as error:
        raise ServiceError(
            f"no access to {error.filename}: it may belong to another user. Remove it or use another folder"
        ) from error
    except OSError as error:  # a read-only or full disk, a file where a folder should be
        raise ServiceError(
            f"cannot create {folder} ({error.strerror}: {error.filename}): use another folder"
        ) from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        lock.seek(0)
        holder = lock.read().strip() or "unknown"
        lock.close()
        raise ServiceError(
            f"{folder} is in use by process {holder}: stop that first, or use another data folder"
        ) from None
    lock.truncate(0)
    lock.write(str(os.getpid()))
    lock.flush()
    return lock


def write_secret(path: Path, text: str) -> None:
    """Atomically write a file that only its owner can read."""
    draft = path.with_suffix(".new")
    draft.unlink(missing_ok=True)
    draft.touch(mode=0o600)
    draft.write_text(text)
    draft.replace(path)
