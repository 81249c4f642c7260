"""Preforked processes for the subprocesses of a forked command, such as the worker of `harness dev`.

Spares are forked before the command imports its app. When it starts a Python program through `ProcessTree`, the next
spare runs the package's launcher with only the final exec replaced. Once the spares are used up, programs start in a
new interpreter.
"""

from __future__ import annotations

import atexit
import json
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

from harness.dev import launcher
from harness.dev.process import ProcessTree


class Spare:
    """A process that waits for a program to run. It exits with its parent."""

    def __init__(self) -> None:
        self._socket, other = socket.socketpair()
        if (pid := os.fork()) == 0:
            self._socket.close()
            _become(other)
        other.close()
        self.pid = pid

    def become(self, arguments: list[str], environment: dict[str, str], files: list[int]) -> None:
        """Run the launcher with `arguments`. `files` holds the descriptors for stdin and stdout."""
        socket.send_fds(self._socket, [b"x"], files)
        self._socket.sendall(json.dumps([arguments, environment]).encode() + b"\n")
        self._socket.close()


def keep(count: int) -> None:
    """Fork `count` spares for the first programs that this process starts."""
    spares = [Spare() for _ in range(count)]
    execute: Any = ProcessTree._execute_child  # type: ignore[attr-defined]

    def execute_child(self: Any, arguments: list[str], *rest: Any) -> None:
        if not spares or arguments[arguments.index("--") + 1] != sys.executable:
            execute(self, arguments, *rest)
            return
        environment, pipes = rest[5], rest[9:15]
        spare = spares.pop(0)
        spare.become(arguments[4:], dict(environment or os.environ), [pipes[0], pipes[3]])
        self.pid, self._child_created = spare.pid, True
        self._close_pipe_fds(*pipes)

    ProcessTree._execute_child = execute_child  # type: ignore[attr-defined]


def _become(channel: socket.socket) -> NoReturn:
    os.setsid()
    _, files, _, _ = socket.recv_fds(channel, 1, 2)
    if not files:
        os._exit(0)  # it was not needed
    arguments, environment = json.loads(channel.makefile().readline())
    for number, file in enumerate([*files, files[1]]):
        os.dup2(file, number)
    os.closerange(3, 256)
    os.environ.clear()
    os.environ.update(environment)
    launcher.os = _Python()  # type: ignore[assignment]
    launcher.main(*arguments)
    os._exit(1)


class _Python:
    """A stand-in for the launcher's `os` module whose `execv` runs the program in this process."""

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def execv(self, _: str, command: list[str]) -> NoReturn:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)
        sys.path.insert(0, os.getcwd())
        option, what, *words = command[1:]
        sys.argv = [option, *words]
        os._exit(_status(_celery if (option, what) == ("-m", "celery") else lambda: exec(what, {})))


def _celery() -> None:
    from celery.__main__ import main

    main()


def _status(run: Callable[[], object]) -> int:
    """Call `run`, shut down as the interpreter would and return the exit code."""
    code: object = None
    try:
        run()
    except SystemExit as ended:
        code = ended.code
    except BaseException:
        traceback.print_exc()
        code = 1
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    return code if isinstance(code, int) else int(code is not None)
