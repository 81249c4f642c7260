"""Spell a character as `<U+00E9>`, for a database whose encoding lacks it.

Unlike a backslash, this form means nothing in JSON, an array literal or a LIKE pattern. Such databases
hold IDs, errors and tenants in this form, so it must not change.
"""

import re
from collections.abc import Callable

#: JIS X 0213 has the combining mark U+309A only as a part of certain kana.
_NOT_ASCII = re.compile(r"[^\x00-\x7f]\u309a?")
_ESCAPE = re.compile(r"<U\+((?!00[0-7]|D[89A-F])[0-9A-F]{4}|(?:10|[1-9A-F])[0-9A-F]{4})>")


def escape_characters(text: str, *, spell: Callable[[str], str | None]) -> str:
    """Replace each character outside ASCII with the result of `spell`, or with an escape if that is None."""

    def escape(found: re.Match[str]) -> str:
        return spell(found[0]) or "".join(spell(each) or f"<U+{ord(each):04X}>" for each in found[0])

    return _NOT_ASCII.sub(escape, text)


def restore_characters(stored: str, *, kept: Callable[[str], bool] = str.isascii) -> str:
    """Undo `escape_characters`. The escape of a character that is `kept` is the user's own text, and stays."""

    def restore(found: re.Match[str]) -> str:
        character = chr(int(found[1], 16))
        return found[0] if kept(character) else character

    return _ESCAPE.sub(restore, stored) if "<U+" in stored else stored


def locate_characters(stored: str) -> list[int]:
    """Return the offset in `stored` of each character of `restore_characters(stored)`, and then that of its end."""
    return [found.start() for found in re.finditer(rf"{_ESCAPE.pattern}|.|\Z", stored, re.DOTALL)]


def is_stored_as(name: str, stored: str) -> bool:
    """Return whether `stored` is `name`, with or without escapes."""
    return name == stored or restore_characters(name) == restore_characters(stored)
