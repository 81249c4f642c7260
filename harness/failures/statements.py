"""Identify the statement that raised an exception without using its line number."""

import dis
from functools import lru_cache
from types import CodeType


@lru_cache(1024)
def describe_statement(code: CodeType, offset: int) -> str:
    """Return the names and string literals of the statement at a bytecode offset.

    The result survives moved or reformatted code, and has none of the values interpolated into a message. It is read
    from the bytecode because the source file may be missing, or already replaced by a deployment.
    """
    instructions = list(dis.get_instructions(code))
    *earlier, current = [each for each in instructions if each.offset <= offset]
    words = _collect_words(instructions, current)
    raises = [each for each in earlier if each.opname == "RAISE_VARARGS" and each.positions != current.positions]
    identical = sum(_collect_words(instructions, each) == words for each in raises)
    return f"{words} {identical}"


def _collect_words(instructions: list[dis.Instruction], statement: dis.Instruction) -> list[str]:
    span = statement.positions or dis.Positions()
    lines = range(span.lineno or 0, (span.end_lineno or 0) + 1)
    words: set[str] = set()
    for each in instructions:
        if each.positions and each.positions.lineno in lines:
            values = each.argval if isinstance(each.argval, tuple) else (each.argval,)
            words.update(value for value in values if isinstance(value, str))
    return sorted(words)
