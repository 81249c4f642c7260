"""Stream a page's changes as server-sent events.

The page is rendered at most once a second per user, and only changed `live_part` blocks are sent.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import AsyncIterator, Callable

from anyio import sleep
from fastapi import Request
from starlette.concurrency import run_in_threadpool

from harness.db.errors import DatabaseUnavailable
from harness.ops.cache import EVERY

#: Keep-alive interval in seconds. The script reports a lost stream after ten.
KEEP_ALIVE = 4.0
#: Seconds after which the browser must reconnect and authenticate again.
MAX_DURATION = 300.0

#: The browser updates relative times itself, and a form's token differs in every rendering.
_VOLATILE = re.compile(r'(<time [^>]*>)[^<]*(?=</time>)|name="once" value="[^"]*"')

Pieces = dict[str, str]


def changed(before: Pieces, now: Pieces) -> Pieces:
    """Return the parts that are new or have changed, ignoring relative times and tokens."""
    return {
        name: text
        for name, text in now.items()
        if name not in before or _without_volatile(before[name]) != _without_volatile(text)
    }


def _without_volatile(text: str) -> str:
    return _VOLATILE.sub(r"\1", text)


async def events(request: Request, render: Callable[[], Pieces]) -> AsyncIterator[str]:
    """Yield one page's events. `render` renders its parts and may block."""
    known: Pieces | None = None
    end = time.monotonic() + MAX_DURATION
    keep_alive_at = 0.0
    yield "retry: 3000\n\n"
    while time.monotonic() < end and not await request.is_disconnected():
        try:
            now = await run_in_threadpool(render)
        except DatabaseUnavailable:
            yield event("unavailable", {})
            known = None
            await sleep(KEEP_ALIVE)
            continue
        updates = now if known is None else changed(known, now)
        if updates or time.monotonic() > keep_alive_at:
            yield event("parts", updates)
            keep_alive_at = time.monotonic() + KEEP_ALIVE
        known = now
        await sleep(EVERY)


def event(name: str, data: object) -> str:
    """Encode a server-sent event."""
    return f"event: {name}\ndata: {json.dumps(data, ensure_ascii=False)}\n\n"
