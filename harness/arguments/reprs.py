"""Recover a call's arguments from Celery's `argsrepr` and `kwargsrepr` headers, for a body that must not be decoded."""

import ast
import re
from collections.abc import Mapping
from typing import Any

from harness.arguments.message import Message, build_view, jsonable

#: Longer headers are not parsed. Celery's default limit is 1,024 characters.
MAX_REPR_LENGTH = 20_000
_CLOSERS = {"(": ")", "[": "]", "{": "}", "<": ">"}
#: A string, an object in angle brackets, or a bracket or separator. A string in JSON may have been cut off.
_TOKEN = re.compile(
    r"""(?<!\w)b?'.*?(?<!\\)'(?=[,:)\]}>]|\Z)|"(?:\\.|[^"\\])*(?:"|\\?\Z)|<[^<>]*>|[][(){},:]""", re.DOTALL
)


class Repr(str):
    """The repr of a value that is not a Python literal, such as `<User: 7>`."""

    __slots__ = ()


def display_view(message: Message) -> Any:
    """Like `build_view`, but show a pickled or oversized message through its reprs. Never raises."""
    return with_reprs(build_view(message), message.headers)


def with_reprs(view: Any, headers: Mapping[str, Any]) -> Any:
    """Replace an undecoded body with the arguments that its headers describe, if they do."""
    if not (isinstance(view, dict) and isinstance(view.get("body"), str)):
        return view
    args, kwargs = (_parse(str(headers.get(name, ""))[:MAX_REPR_LENGTH], 0) for name in ("argsrepr", "kwargsrepr"))
    return {"args": args, "kwargs": kwargs} if isinstance(args, list) and isinstance(kwargs, dict) else view


def parse_repr(text: str) -> Any:
    """Convert one of Celery's shortened reprs to JSON values. What is not a literal becomes a `Repr`."""
    return _parse(text[:MAX_REPR_LENGTH], 0)


def split_items(text: str) -> list[str]:
    """Return the reprs of the items in that of a list or tuple, which may be cut off. Empty for any other text."""
    return [item for _, item in _split_container(text)] if text.startswith(("(", "[")) else []


def split_entries(text: str) -> dict[str, str]:
    """Return the reprs of a dictionary's values by their unquoted keys, like `split_items`."""
    entries = _split_container(text) if text.startswith("{") else []
    return {key[1:-1] if key[0] in "'\"" else key: value for key, value in entries if key}


def _split_container(text: str) -> list[tuple[str, str]]:
    """Return the key, if any, and the value of each item."""
    items = []
    key = ""
    start = 1
    end = len(text)
    depth = 0
    for token in _TOKEN.finditer(text):
        depth += (token[0] in ("(", "[", "{")) - (token[0] in (")", "]", "}"))
        if depth == 0:
            end = token.start()
            break
        if depth == 1 and token[0] == ",":
            items.append((key, text[start : token.start()].strip()))
            key = ""
            start = token.end()
        elif depth == 1 and token[0] == ":" and text[0] == "{" and not key:
            key = text[start : token.start()].strip()
            start = token.end()
    last = text[start:end].strip()
    return [*items, (key, last)] if key or last else items


def _parse(text: str, depth: int) -> Any:
    """Convert a repr to JSON values, as far as it consists of containers and literals."""
    text = text.strip()
    if text[:1] in ("(", "[", "{") and text[-1] == _CLOSERS[text[0]] and depth < 10:
        items = _split(text[1:-1], ",")
        if items is None:
            return Repr(text)
        pairs = [_split(item, ":") or [item] for item in items if item.strip()]
        if text[0] != "{" or (pairs and len(pairs[0]) == 1):  # a tuple, list or set
            return [_parse(item, depth + 1) for item in items if item.strip()]
        return {str(_parse(key, 10)): _parse(":".join(rest) or "...", depth + 1) for key, *rest in pairs}
    if text[:1] == "'" == text[-1:]:  # Celery escapes only the quotes
        return jsonable(text[1:-1].replace("\\'", "'"))
    try:
        return Repr(text) if "..." in text or "\\" in text else jsonable(ast.literal_eval(text))
    except ValueError, TypeError, SyntaxError, RecursionError, MemoryError:
        return Repr(jsonable(text))


def _split(text: str, separator: str) -> list[str] | None:
    """Split outside quotes and brackets. Return None if those are unbalanced."""
    parts = []
    start = 0
    quote = ""
    closers: list[str] = []
    for index, character in enumerate(text):
        if quote:
            quote = "" if character == quote and text[index - 1] != "\\" else quote
        elif character in "'\"" and closers[-1:] != [">"]:  # `<User: O'Brien>` quotes nothing
            quote = character
        elif character in _CLOSERS:
            closers.append(_CLOSERS[character])
        elif closers[-1:] == [character]:
            closers.pop()
        elif character == separator and not closers:
            parts.append(text[start:index])
            start = index + 1
    return None if quote or closers else [*parts, text[start:]]
