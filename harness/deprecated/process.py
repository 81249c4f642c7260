"""Keep `harness.dev.process.spawn`, which `ProcessTree` replaces."""

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import IO


def spawn(
    command: list[str],
    *,
    folder: Path,
    death_signal: signal.Signals,
    output: int | IO[bytes],
    user: tuple[int, int] | None = None,
    env: dict[str, str] | None = None,
    stdin: int = subprocess.DEVNULL,
) -> subprocess.Popen[bytes]:
    """Start a program in its own session. It receives `death_signal` when this process dies."""
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("Call spawn() from the main thread: the program dies with the thread that started it.")
    launcher = Path(__file__).parents[1] / "dev" / "launcher.py"
    arguments = (launcher, os.getpid(), int(death_signal), *(user or ("-", "-")), folder, "--", *command)
    line = [sys.executable, "-I", "-S", *map(str, arguments)]
    return subprocess.Popen(line, stdin=stdin, stdout=output, stderr=subprocess.STDOUT, start_new_session=True, env=env)
