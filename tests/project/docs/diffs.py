"""Read the diffs in the manual."""


def side(diff: str, sign: str) -> str:
    """The text before ("-") or after ("+") a diff."""
    return "".join(line[1:] or line for line in diff.splitlines(keepends=True) if line[0] in (" ", "\n", sign))
