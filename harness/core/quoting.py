"""Keep untrusted strings inert in terminals, suggested commands and chat messages."""

import json
import re
import shlex

#: Control characters, line separators, the characters that change the direction of text, and lone surrogates.
_UNSAFE = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def escape(text: str, *, keep: str = "") -> str:
    """Write control and direction characters as escape sequences, except those in `keep`."""
    return _UNSAFE.sub(lambda found: found[0] if found[0] in keep else found[0].encode("unicode_escape").decode(), text)


def dump_json(value: object, *, indent: int | None = None) -> str:
    """Return readable JSON, in which only control and direction characters are escaped."""
    text = json.dumps(value, indent=indent, ensure_ascii=False, default=str)
    return _UNSAFE.sub(lambda found: found[0] if found[0] == "\n" else f"\\u{ord(found[0]):04x}", text)


def quote(value: str) -> str:
    """Quote a shell word. Control characters use `$'...'`, so that the command is one line and still exact."""
    if value.isprintable():
        return shlex.quote(value)
    data = value.encode("utf-8", "replace")
    return "$'" + "".join(chr(b) if 32 <= b < 127 and b not in b"'\\" else f"\\x{b:02x}" for b in data) + "'"


def quote_positional(value: str) -> str:
    """Quote a command's last argument, with `--` before one that would be parsed as an option."""
    return f"-- {quote(value)}" if value.startswith("-") else quote(value)


def defuse_markup(text: str) -> str:
    """Break chat mentions (`@channel`, `<!here>`) and labelled links with a zero-width space."""
    return re.sub(r"(?<![^\W_])@(?=\S)|@(?=everyone|here)|<(?=\S)|\](?=\()", "\\g<0>\u200b", text)
