"""Keep untrusted strings inert in terminals, suggested commands and chat messages."""

import re
import shlex


def escape(text: str) -> str:
    """Return `text` on one line, with control characters written as escape sequences."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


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
