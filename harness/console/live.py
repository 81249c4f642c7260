"""Live pages: one stream for each open page sends the parts that have changed, as server-sent events.

The page is drawn again at most once a second, and once for all who look at the same with the same rights. Only the
parts that its template marks (`live_part`) are sent.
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

#: Seconds after which something is sent in any case: a page that hears nothing for ten seconds is not live.
SIGN = 4.0
#: Seconds until the browser has to ask again, and to say anew who it is.
LONGEST = 300.0

#: A time that counts on in the browser is no change.
_TIMES = re.compile(r"(<time [^>]*>)[^<]*(?=</time>)")

Pieces = dict[str, str]


def changed(before: Pieces, now: Pieces) -> Pieces:
    """The parts that are new or differ, but for times that count on by themselves."""
    return {name: text for name, text in now.items() if name not in before or _still(before[name]) != _still(text)}


def _still(text: str) -> str:
    return _TIMES.sub(r"\1", text)


async def events(request: Request, look: Callable[[], Pieces]) -> AsyncIterator[str]:
    """The stream of one page. `look` returns its changing parts, and may block."""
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
    """One server-sent event."""
    return f"event: {name}\ndata: {json.dumps(data, ensure_ascii=False)}\n\n"
