"""A peer's commands: `python -m benchmarks.peers.NAME install`, `send 1000`, `accident KIND 7`."""

import sys
import time
from collections.abc import Callable


def run(install: Callable[[], object], send: Callable[[str, list[dict[str, object]]], object]) -> None:
    """Run the command in `sys.argv`. `send` receives the task name and the arguments of each job."""
    match sys.argv[1:]:
        case ["install"]:
            install()
        case ["send", number]:
            send("credit", [{"account_id": 7, "points": 50, "sent": time.time()} for _ in range(int(number))])
        case ["accident", kind, number]:
            send("accident", [{"kind": kind, "number": int(number)}])
        case words:
            raise SystemExit(f"unknown: {words}")
