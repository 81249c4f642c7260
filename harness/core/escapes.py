"""Spell a character as `<U+00E9>`, for a database whose encoding lacks it.

Unlike a backslash, this form means nothing in JSON, an array literal or a LIKE pattern.
"""

import re
from collections.abc import Callable

_NOT_ASCII = re.compile(r"[^\x00-\x7f]")
_ESCAPE = re.compile(r"<U\+((?!00[0-7]|D[89A-F])[0-9A-F]{4}|(?:10|[1-9A-F])[0-9A-F]{4})>")


def escape_characters(text: str, *, keep: Callable[[str], bool]) -> str:
    """Escape each character outside ASCII, unless `keep` accepts it."""
    return _NOT_ASCII.sub(lambda found: found[0] if keep(found[0]) else f"<U+{ord(found[0]):04X}>", text)


def restore_characters(stored: str, *, kept: Callable[[str], bool] = str.isascii) -> str:
    """Undo `escape_characters`. What spells a character that it has `kept` is the user's own text, and stays."""

    def restore(found: re.Match[str]) -> str:
        character = chr(int(found[1], 16))
        return found[0] if kept(character) else character

    return _ESCAPE.sub(restore, stored) if "<U+" in stored else stored


def is_stored_as(name: str, stored: str) -> bool:
    """Return whether `stored` is `name`, with or without escapes."""
    return name == stored or restore_characters(name) == restore_characters(stored)
