"""Resolve the spellings that PostgreSQL accepts for an encoding. PgBouncer reports the client's own."""

import re
from functools import lru_cache

#: PostgreSQL's name for each alias, and for each name that has punctuation. The keys are letters and digits.
_NAMES = {
    "UNICODE": "UTF8",
    **{name.replace("_", ""): name for name in ("SQL_ASCII", "MULE_INTERNAL", "EUC_JIS_2004", "SHIFT_JIS_2004")},
    **{f"EUC{region}": f"EUC_{region}" for region in ("CN", "JP", "KR", "TW")},
    **{f"ISO8859{part}": f"ISO_8859_{part}" for part in (5, 6, 7, 8)},
    **{f"ISO8859{part}": f"LATIN{number}" for number, part in enumerate((1, 2, 3, 4, 9, 10, 13, 14, 15, 16), 1)},
    **dict.fromkeys(("MSKANJI", "SHIFTJIS", "WIN932"), "SJIS"),
    **dict.fromkeys(("ABC", "TCVN", "TCVN5712", "VSCII"), "WIN1258"),
    "ALT": "WIN866",
    "KOI8": "KOI8R",
    "WIN": "WIN1251",
    "WIN936": "GBK",
    "WIN949": "UHC",
    "WIN950": "BIG5",
}


@lru_cache(maxsize=64)
def normalize_encoding(spelling: str) -> str:
    """Return the name that PostgreSQL itself would report, such as `UTF8` for `utf-8`."""
    name = re.sub(r"[^A-Z\d]", "", spelling.upper()).replace("WINDOWS", "WIN")
    return _NAMES.get(name, name)
