"""Show a rehearsal's progress on the terminal, if there is one. A test runner captures the standard streams."""

import os
from contextlib import suppress

#: Save the cursor and turn off wrapping. Then erase the rest of the line, and restore both.
_BEFORE = "\x1b7\x1b[?7l"
_AFTER = "\x1b[K\x1b[?7h\x1b8"


def show_progress(text: str) -> None:
    """Write `text` after the cursor, without moving that. An empty text erases the last one."""
    if os.environ.get("TERM", "dumb") == "dumb":
        return
    with suppress(OSError), open("/dev/tty", "wb", buffering=0) as terminal:
        if os.tcgetpgrp(terminal.fileno()) == os.getpgrp():  # a background job must not draw
            terminal.write(f"{_BEFORE}{text}{_AFTER}".encode(errors="replace"))
