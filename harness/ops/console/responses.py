"""Encode the console's responses. Arguments and headers can hold a lone surrogate, which UTF-8 cannot."""

import json
from typing import Any

from fastapi import responses


def encode(text: str) -> bytes:
    """Encode text as UTF-8, with a lone surrogate as the escape that JSON and Python use for it."""
    return text.encode("utf-8", "backslashreplace")


class HTMLResponse(responses.HTMLResponse):
    """A page that may contain any text."""

    def render(self, content: str) -> bytes:
        return encode(content)


class JSONResponse(responses.JSONResponse):
    """A JSON document that may contain any text."""

    def render(self, content: Any) -> bytes:
        return encode(json.dumps(content, ensure_ascii=False, allow_nan=False, separators=(",", ":")))
