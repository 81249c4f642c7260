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

from harness.admin.cache import EVERY
from harness.db.errors import DatabaseUnavailable

#: Keep-alive interval in seconds. The script reports a lost stream after ten.
SIGN = 4.0
#: Seconds after which the browser must reconnect and authenticate again.
LONGEST = 300.0

#: The browser updates relative times itself.
_TIMES = re.compile(r"(<time [^>]*>)[^<]*(?=</time>)")

Pieces = dict[str, str]


def changed(before: Pieces, now: Pieces) -> Pieces:
    """Return the parts that are new or have changed, ignoring relative times."""
    return {name: text for name, text in now.items() if name not in before or _still(before[name]) != _still(text)}


def _still(text: str) -> str:
    return _TIMES.sub(r"\1", text)


async def events(request: Request, look: Callable[[], Pieces]) -> AsyncIterator[str]:
    """Yield one page's events. `look` renders its parts and may block."""
    known: Pieces | None = None
    end, sign = time.monotonic() + LONGEST, 0.0
    yield "retry: 3000\n\n"
    while time.monotonic() < end and not await request.is_disconnected():
        try:
            now = await run_in_threadpool(look)
        except DatabaseUnavailable:
            yield event("away", {})
            known = None
            await sleep(SIGN)
            continue
        news = now if known is None else changed(known, now)
        if news or time.monotonic() > sign:
            yield event("parts", news)
            sign = time.monotonic() + SIGN
        known = now
        await sleep(EVERY)


def event(name: str, data: object) -> str:
    """Encode a server-sent event."""
    return f"event: {name}\ndata: {json.dumps(data, ensure_ascii=False)}\n\n"
