"""Reduce masked arguments to their identifiers. Any other value is replaced with the name of its type."""

import re
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from fnmatch import fnmatchcase
from functools import lru_cache, partial
from typing import Any
from uuid import UUID

from harness.arguments.redaction import MASK, to_snake_case
from harness.arguments.reprs import Repr
from harness.features.history.values import is_placeholder
from harness.jobs.masking import is_call

#: Stands for the entries of a dictionary whose keys may be data.
OTHER_ENTRIES = {"…": "<omitted>"}
_IDENTIFIER = re.compile(r"[\w:.-]{1,64}")
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_IDENTIFIER_NAME = re.compile(r"(?:^|_)(?:id|pk|uid|uuid|guid|ulid|slug|sku|ref)s?$")
#: Words that make even a number or an ID confidential. They are often joined to the next word, as in `cardno`.
_CONFIDENTIAL_NAME = re.compile(
    r"(?<![a-z])(?:[a-z]*code|pin|puk|tan|[th]?otp|mfa|cv[vc]|csc|key|nonce|salt|seed|voucher|coupon"
    r"|[a-z]*phone|mobile|tel|fax|msisdn|imei|ssn|sin|tin|nin|social_security|national|tax|taxpayer|vat|passport"
    r"|(?:credit|debit|gift)?card|cc|pan|iban|routing|bank|account_?(?:no|num|number)|licen[cs]e"
    r"|session|sess|sid|secret|zip|dob|birth(?:day|date)?|salary)"
    r"(?:id|no|num|number)?s?(?![a-z])"
)
#: Lower-case words in snake, kebab or camel case. An address, a code or a person's name rarely looks like this.
_FIELD_NAME = re.compile(
    r"_{0,2}[a-z]{1,20}\d{0,3}(?:(?:(?:__?|-)[a-z]{1,20}|[A-Z][a-z]{1,20}|IDs?|URLs?)\d{0,2})*(?:_\d)?"
)
_PASCAL_CASE_ID = re.compile(r"(?:[A-Z][a-z]{1,20})*(?:I[Dd]|PK|SKU|UU?ID)s?")
_MAX_FIELD_LENGTH = 64
_NOT_FREE_TEXT = re.compile(r"|\d{4}-\d\d-\d\d[T\d:.+Z -]*|-?\d+\.\d+|<\w+>|\([\d,]+ characters, not recorded\)")
_ENVELOPE_TYPES = {"bytes": "bytes", "base64": "bytes"} | {
    name: name for name in ("uuid", "datetime", "date", "time", "decimal")
}


class _Name(Enum):
    """The kind of value that a name suggests."""

    ordinary = auto()
    identifier = auto()
    confidential = auto()
    added = auto()
    excluded = auto()


class Identifiers:
    """Select the values that `history="ids"` records.

    Args:
        patterns: The setting `harness_history_identifiers`.
    """

    def __init__(self, patterns: Sequence[str]) -> None:
        self._added = [each for each in patterns if not each.startswith("!")]
        self._excluded = [each[1:] for each in patterns if each.startswith("!")]
        self._classify = lru_cache(maxsize=1024)(self._classify_name)

    def reduce(self, name: str, value: Any, *, is_confidential: bool = False, is_nested: bool = False) -> Any:
        """Return the identifiers in a named value.

        Args:
            is_confidential: Whether an enclosing name was.
            is_nested: Whether the name is a dictionary's key.
        """
        kind = self._classify(name)
        if value == MASK:
            return value
        if kind is _Name.excluded:
            return describe_type(value)
        is_confidential = kind is not _Name.added and (is_confidential or kind is _Name.confidential)
        value = _unwrap_uuid(value)
        if isinstance(value, list):
            return self._reduce_list(name, value, is_confidential, is_nested)
        if isinstance(value, dict) and "__type__" not in value and not is_call(value):  # a signature has no names
            reduced = self.reduce_fields(value, is_confidential=is_confidential)
            return "<dict>" if reduced == OTHER_ENTRIES else reduced
        if value is None or (isinstance(value, bool) and not is_nested):
            return value
        is_named = kind in (_Name.identifier, _Name.added)
        if isinstance(value, str):
            is_kept = bool((_IDENTIFIER if is_named and not isinstance(value, Repr) else _UUID).fullmatch(value))
        else:
            is_kept = isinstance(value, int) and is_named
        return value if is_kept and not is_confidential else describe_type(value)

    def reduce_fields(self, fields: Mapping[str, Any], *, is_confidential: bool = False) -> dict[str, Any]:
        """Return the identifiers in a dictionary, without the entries whose keys do not look like field names."""
        # As in {"name": "pin", "value": 1234}.
        is_labelled = any(self._is_confidential_label(fields.get(label)) for label in ("name", "key", "type", "field"))
        reduced = {
            key: self.reduce(key, value, is_confidential=is_confidential or is_labelled, is_nested=True)
            for key, value in fields.items()
            if self.is_field(key)
        }
        return reduced if len(reduced) == len(fields) else reduced | OTHER_ENTRIES

    def has_free_text(self, value: Any, name: str = "") -> bool:
        """Return whether a value that was recorded in full has text other than identifiers, dates and amounts."""
        if isinstance(value, dict):
            return "__type__" not in value and any(self.has_free_text(item, key) for key, item in value.items())
        if isinstance(value, list):
            return any(self.has_free_text(item, name) for item in value)
        return isinstance(value, str) and not _NOT_FREE_TEXT.fullmatch(value) and self.reduce(name, value) != value

    def is_field(self, key: str) -> bool:
        """Return whether a key looks like a field's name rather than data."""
        if len(key) > _MAX_FIELD_LENGTH:
            return False
        return bool(_FIELD_NAME.fullmatch(key) or _PASCAL_CASE_ID.fullmatch(key)) or key in self._added

    def _reduce_list(self, name: str, items: list[Any], is_confidential: bool, is_nested: bool) -> Any:
        reduce = partial(self.reduce, name, is_nested=is_nested)
        reduced = [
            reduce(item, is_confidential=is_confidential or self._is_confidential_label(before))
            for before, item in zip([None, *items], items, strict=False)  # as in ["pin", 1234]
        ]
        return "<list>" if reduced and all(map(is_placeholder, reduced)) else reduced

    def _is_confidential_label(self, label: Any) -> bool:
        if not isinstance(label, str) or len(label) > _MAX_FIELD_LENGTH or not _FIELD_NAME.fullmatch(label.lower()):
            return False
        return self._classify(label) in (_Name.confidential, _Name.excluded)

    def _classify_name(self, name: str) -> _Name:
        words = to_snake_case(name)
        for kind, patterns in ((_Name.excluded, self._excluded), (_Name.added, self._added)):
            if any(fnmatchcase(spelling, each) for each in patterns for spelling in (name, words)):
                return kind
        if _CONFIDENTIAL_NAME.search(words):
            return _Name.confidential
        return _Name.identifier if _IDENTIFIER_NAME.search(words) else _Name.ordinary


def describe_type(value: Any) -> str:
    """Return the placeholder for a value that is not recorded, such as `<str>`."""
    if isinstance(value, dict) and "__type__" in value:
        return f"<{_ENVELOPE_TYPES.get(str(value['__type__']), 'object')}>"
    return "<object>" if isinstance(value, Repr) else f"<{type(value).__name__}>"


def _unwrap_uuid(value: Any) -> Any:
    """Return the text of a UUID in kombu's envelope or in a repr, and any other value as it is."""
    match value:
        case {"__type__": "uuid", "__value__": {"hex": str(digits)}} if re.fullmatch("[0-9a-f]{32}", digits):
            return str(UUID(digits))
        case {"__type__": "uuid", "__value__": str(text)}:
            return text
        case Repr() if value.startswith("UUID('") and _UUID.fullmatch(value[6:-2]):
            return value[6:-2]
    return value
