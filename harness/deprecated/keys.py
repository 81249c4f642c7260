"""Keys that 0.3.0 spelled differently, such as `Provider.STRIPE` for what is now `stripe`.

Its workers may still be running, so a job holds both spellings of its lock, limit or unique key. Likewise, the
default unique key of 0.7.0 did not depend on which fields of a model were set.

`RespelledLock`, `share_overrides` and `LimitsFilter._shared` exist only for this purpose.
"""

from typing import Self


class RespelledKey(str):
    """A key whose spelling in an earlier release was `former`."""

    __slots__ = ("former",)
    former: str

    @classmethod
    def of(cls, key: str, former: str) -> Self:
        made = cls(key)
        made.former = former
        return made


def list_spellings(key: str) -> tuple[str, ...]:
    """Return a key, followed by its former spelling if it has one."""
    return (str(key), key.former) if isinstance(key, RespelledKey) else (key,)
