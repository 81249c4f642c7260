"""Find the secrets in a job's arguments and replace them with a mask.

A value is secret if its name says so, if its type hint is one of pydantic's secret types, or if the producer left it
out of `argsrepr` or `kwargsrepr`. A name can also be inside a string, such as a URL or a JSON document. These functions
work on decoded JSON and never modify their input.
"""

import inspect
import json
import re
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import chain, repeat
from typing import Any, Unpack, get_args, get_origin
from urllib.parse import quote, quote_plus, unquote

from pydantic_core import PydanticSerializationError, to_jsonable_python

from harness.arguments.reprs import MAX_REPR_LENGTH, Repr, split_entries, split_items
from harness.arguments.shapes import Shape, get_field_hints, list_shapes
from harness.core.escapes import locate_characters, restore_characters
from harness.core.text import clean

MASK = "**********"
#: Headers that carry credentials, such as `X-Gitlab-Token` or `X-Api-Key`.
CREDENTIAL_HEADER = re.compile(
    r"token|secret|passw|credential|authorization|cookie|(?:api|access|auth)[-_]?key|(?:^|[-_])(?:auth|jwt)\b", re.I
)
#: Matches the name of a credential, once it is in snake case.
_CREDENTIAL_NAME = re.compile(
    r"password(?!less)|(?:pass(?:wd|phrase|code)|secret|token|credential|authorization|cookie)s?(?![a-z])"
    r"|(?:api|access|auth|private|signing|encryption|secret|master|ssh|session|license)_?keys?(?![a-z])"
    r"|(?<![a-z])(?:(?:pwd|jwt|otp|creds|bearer)(?![a-z])|(?:auth|auth_header|pass|pw)$)"
)
#: The further names that sentry-sdk 2 scrubs by default. A test compares them with its lists, because importing it
#: would load gevent and urllib3 into a running worker.
_SENTRY_NAMES = frozenset(
    (
        *("session", "sessionid", "aiohttp_session", "user_session", "connect_sid", "phpsessid", "symfony"),
        *("csrf", "xsrf", "ip_address", "remote_addr", "x_forwarded_for", "x_real_ip"),
    )
)
#: Matches a name that only describes a credential, such as `token_id`.
_METADATA_NAME = re.compile(r"_(?:ids?|pk|count|type|length|limit|ttl|at|in|expiry|expires)$")


class _Carrier:
    """One way in which text carries a credential.

    Args:
        before: Matches what precedes the credential, with its `name` if it has one.
        value: Matches the credential.
        marks: For a `before` that is slow to search for and never spans lines, strings of which each match has one.
    """

    def __init__(self, before: str, value: str, *marks: str) -> None:
        self._before = re.compile(before, re.MULTILINE)
        self._marks = marks
        self.value = re.compile(value)

    def find_starts(self, text: str) -> Iterator[re.Match[str]]:
        """Return the matches of `before`, in order."""
        if not self._marks:
            return self._before.finditer(text)
        return chain.from_iterable(self._before.finditer(text, *line) for line in _find_lines(text, self._marks))


def _find_lines(text: str, marks: Iterable[str]) -> list[tuple[int, int]]:
    """Return the start and end of each line that contains one of `marks`."""
    lines = set()
    for mark in marks:
        end = 0
        while (found := text.find(mark, end)) >= 0:
            end = text.find("\n", found) + 1 or len(text)
            lines.add((text.rfind("\n", 0, found) + 1, end))
    return sorted(lines)


#: None of these matches a line of source code that only passes a variable, so tracebacks stay readable.
_IN_TEXT = (
    _Carrier(r"://[^/\s:@]*:", r"[^\s/]+(?=@)"),  # a URL's password
    # A query string, and the same inside another.
    _Carrier(r"(?:[?&#]|&(?:amp|#38|#x26);|\\u0026)(?P<name>[\w.%\[\]-]{1,64})=", r"[^\s&#'\"<>]+", "="),
    _Carrier(r"%(?:3[Ff]|2[36])(?P<name>[\w.-]{1,64})%3[Dd]", r"(?:(?!%26)[^\s&#'\"<>])+"),
    _Carrier(r"(?<![^\s;])(?P<name>[\w-]{1,64})=", r"[^\s&;,()'\"]+(?![^\s&;])", "="),  # a form, a DSN or an option
    _Carrier(r"(?<![\w-])(?P<name>[\w-]{1,64})(?:': |=)b?'", r"(?:\\.|[^\\'\n])+", "'"),  # a repr
    _Carrier(r'(?<![\w-])(?P<name>[\w-]{1,64})(?:": ?|=)"', r'(?:\\.|[^\\"\n])+', '":', '="'),  # JSON
    _Carrier(r'\\"(?P<name>[\w-]{1,64})\\": ?\\"', r'[^\\"\n]+'),  # JSON inside JSON
    _Carrier(r"""["'](?P<name>[\w-]{1,64})["']: ?""", r"\d{4,}(?=[,}\s])"),  # a number in either
    _Carrier(r"<(?:\w{1,32}:)?(?P<name>[\w-]{1,64})>", r"[^<]+(?=</)"),  # XML
    _Carrier(r"""\bname=["'](?P<name>[\w-]{1,64})["'][^<>]{0,100}? (?:value|content)=["']""", r"""[^"']+"""),  # HTML
    _Carrier(r"(?i:\b(?:pass(?:word|code|phrase)|api key)(?: is:?|:) +)", r"(?=[^\s<]{0,64}\d)[^\s<]{4,}"),  # prose
    _Carrier(r"\bBasic (?=[A-Za-z]{0,64}[\d+/=])", r"[A-Za-z0-9+/]{12,}={0,2}", "Basic "),
    _Carrier(r"^(?P<name>(?i:authorization|cookie|\w{1,32}-[\w-]{1,32})): ", r"[^\r\n]+", ": "),  # an HTTP header
    _Carrier(r"\bBearer (?![a-z]+(?![\w-]))", r"[\w.~+/=-]{8,}", "Bearer "),
)
#: Names that carry a credential only in a URL, such as a presigned one's signature.
_URL_CREDENTIAL = re.compile(r"(?:^|[-_])(?:sig|signature|hmac|key|code|ticket|nonce|sid|hash)$", re.I)
_URL = re.compile(r"(?:https?://(?:(?P<user>[\w.~%-]{20,200})@)?[^\s/?#'\"<>]*|\burl: (?=/))(?P<rest>[^\s'\"<>]*)")
_URL_PART = re.compile(r"(?P<name>[\w-]{1,64}(?==))|[\w.~%:+-]+")
#: Words in a link that make even a UUID after them a credential.
_ONE_TIME_LINK = re.compile(r"reset|verif|confirm|invit|activat|unsubscribe|magic|token|login|hook", re.I)
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.I)
#: Credentials that need no name: a JWT, and the keys of some widely used services.
KNOWN_TOKEN = re.compile(
    r"(?<![\w-])(?:eyJ[\w-]{8,}\.[\w-]{2,}\.[\w-]*|(?:AKIA|ASIA)[A-Z0-9]{16}\b"
    r"|(?:[sr]k_(?:live|test)_|whsec_|gh[opsur]_|github_pat_|glpat-|xox[abprs]-|AIza|sk-(?=[\w-]{32}))[\w-]{16,})"
)
#: Text without any of these can hold no credential but a known token.
_MARK_IN_TEXT = re.compile(r"[:=]|Bearer|Basic |</|%[23]| is |-----")
_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY[A-Z ]{0,10}-----(.+?)(?=-----END|\Z)", re.DOTALL)
#: Celery's defaults: it abbreviates containers from this depth on, and a repr from this length on.
_REPR_DEPTH = 3
_REPR_LENGTH = 1024
_ABBREVIATED = re.compile(r"(?:\w+\()?[(\[{]\.\.\.,?[)\]}]\)?")
_CUT_END = re.compile(r", \.\.\.[,)\]}]*$")
_OBJECT = re.compile(r"[\w.]+\(")
_ENVELOPES = ("datetime", "date", "time", "decimal", "uuid", "bytes", "base64")
#: A date, time or duration, as JSON and as a repr.
_TIME = re.compile(r"\d{4}-\d\d-\d\d|\d\d?:\d\d|-?PT?\d|-?\d+ days?, ")
_TIME_REPR = re.compile(r"(?:date|time|timedelta|duration)\((?:\w+=)?-?\d", re.I)
#: Text without any of these has neither an escaped nor an abbreviated form of a secret.
_ESCAPE_OR_CUT = re.compile(r"[^\0-\x7f]|[\\%+]|''|\.\.\.")
#: A shorter secret is not looked for in errors.
_MIN_SECRET_LENGTH = 3
_NOT_FINITE = {"NaN": "nan", "Infinity": "inf", "-Infinity": "-inf"}


def to_snake_case(name: str) -> str:
    """Convert `orderId`, `CVVNumber` or `X-Api-Key` to lower-case words that are joined by underscores."""
    return re.sub(r"(?<=[a-z\d])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z]{2})|\W+", "_", name[:200]).lower()


@lru_cache(maxsize=1024)
def is_credential(name: str) -> bool:
    """Return whether a name such as `password` or `accessToken` denotes a credential."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|\W+", "_", name[:200]).lower()
    if words.strip("_") in _SENTRY_NAMES:
        return True
    return bool(_CREDENTIAL_NAME.search(words)) and not _METADATA_NAME.search(words)


def mentions_credential(text: str) -> bool:
    """Return whether text that cannot be parsed may contain a named credential."""
    return bool(_CREDENTIAL_NAME.search(text.lower()))


def mask_by_name(value: Any, name: str = "") -> Any:
    """Mask `value` if `name` denotes a credential, and otherwise the items that are named so, at any depth."""
    is_count = type(value) in (int, float) and name.lower().endswith("tokens")
    if is_credential(name) and value not in (None, "") and not isinstance(value, bool) and not is_count:
        return MASK
    match value:
        case {"name": str(key), "value": item} | {"key": str(key), "value": item} if is_credential(key):
            return {each: mask_by_name(value[each], key if each == "value" else str(each)) for each in value}
        case dict():
            return {key: mask_by_name(item, str(key)) for key, item in value.items()}
        case [str(key), str(item)] if restore_characters(key).replace("-", "_").isidentifier():  # a header or field
            return [key, mask_by_name(item, key)]
        case list():
            return [mask_by_name(item, _get_flag(before)) for before, item in zip([None, *value], value, strict=False)]
        case Repr() if mentions_credential(value):
            return MASK
        case str():
            return mask_text(value)
    return value


def _get_flag(word: Any) -> str:
    """Return `word` if it is a command-line option whose value follows it, and otherwise an empty string."""
    return word if isinstance(word, str) and word.startswith("--") and "=" not in word else ""


def mask_text(text: str) -> str:
    """Mask the credentials inside a string, such as a URL's password or a JSON document's token."""
    parts = []
    done = 0
    for start, end in sorted(_find_in_text(text)):
        parts += [text[done:start], MASK] if start >= done else []
        done = max(done, end)
    # `find_masks` knows a mask by its length, so it absorbs the asterisks beside it.
    return re.sub(r"\*{11,}", MASK, "".join([*parts, text[done:]])) if parts else text


def _find_in_text(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each credential in a string. They can overlap."""
    restored = restore_characters(text)
    if restored != text and (spans := [*_find_in_text(restored)]):  # most patterns stop at the start of an escape
        offsets = locate_characters(text)
        yield from ((offsets[start], offsets[end]) for start, end in spans)
    for token in KNOWN_TOKEN.finditer(text):
        yield token.span()
    if not _MARK_IN_TEXT.search(text):
        return
    yield from (found.span(1) for found in _PRIVATE_KEY.finditer(text))
    yield from _find_in_urls(text)
    for carrier in _IN_TEXT:
        done = 0
        for start in carrier.find_starts(text):
            name = start.groupdict().get("name")
            if start.end() < done or (name and not is_credential(unquote(name))):
                continue
            found = carrier.value.match(text, start.end())
            if found and not (name and name.endswith("tokens") and found[0].isdecimal()):
                done = found.end()
                yield found.span()


def _find_in_urls(text: str) -> Iterator[tuple[int, int]]:
    """Yield the parts of links that grant access: signatures, and long random tokens under any name or none."""
    lines = _find_lines(text, ("://", "url: "))
    for url in chain.from_iterable(_URL.finditer(text, *line) for line in lines):
        if url["user"] and _is_random(url["user"]):
            yield url.span("user")
        is_one_time = False
        name = ""
        for part in _URL_PART.finditer(text, *url.span("rest")):
            if part["name"] and text[part.end() + 1 : part.end() + 2].strip("=&#'\"<> \n"):  # not base64's padding
                name = part["name"]
                continue
            is_signature = len(part[0]) >= 8 and _URL_CREDENTIAL.search(name)
            if is_signature or _is_random(part[0] if is_one_time else _UUID.sub("", part[0])):
                yield part.span()
            is_one_time = is_one_time or bool(_ONE_TIME_LINK.search(part[0]))
            name = name if is_signature and text[part.end() : part.end() + 1] == "/" else ""


def _is_random(word: str) -> bool:
    """Return whether a word is long and changes between digits, small letters and capitals more than a name would."""
    word = unquote(word)
    if len(word) < 20:
        return False
    changes = len(re.findall(r"[a-z](?=[A-Z\d])|[A-Z](?=\d)|\d(?=[A-Za-z])", word))
    return changes * 5 >= len(word) or any(not run.isdigit() for run in re.findall(r"[A-Za-z\d]{28,}", word))


def mask_by_hint(value: Any, hint: Any) -> Any:
    """Mask the parts of `value` that `hint` declares secret, including fields of models and items of containers."""
    return _mask_by_shapes(value, list_shapes([hint]))


def _mask_by_shapes(value: Any, shapes: list[Shape]) -> Any:
    if value is None or not shapes:
        return value
    if any(shape.is_secret for shape in shapes):
        return MASK
    if isinstance(value, dict):
        return {
            name: _mask_by_shapes(item, list_shapes(shape.get_value_hint(name) for shape in shapes))
            for name, item in value.items()
        }
    if isinstance(value, list):
        last = max(len(shape.items) for shape in shapes) - 1
        inner = [list_shapes(shape.get_item_hint(index) for shape in shapes) for index in range(last + 1)]
        return [_mask_by_shapes(item, inner[min(index, last)]) for index, item in enumerate(value)]
    # A scalar in place of a container of secrets is an invalid payload, and probably still a secret.
    inner_shapes = list_shapes((shape.default for shape in shapes), with_contents=True)
    return MASK if any(shape.is_secret for shape in inner_shapes) else value


def mask_by_signature(view: Mapping[str, Any], signature: inspect.Signature, skip: int = 0) -> dict[str, Any]:
    """Mask `args` and `kwargs` by their names and hints. `skip` positional arguments will be prepended later."""
    parameters = signature.parameters.values()
    names = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD][skip:]
    names += [next((each.name for each in parameters if each.kind is each.VAR_POSITIONAL), "")] * len(view["args"])
    args = [mask_by_name(value, name) for value, name in zip(view["args"], names, strict=False)]
    positional = [each.annotation for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD][skip:]
    rest = next((each.annotation for each in parameters if each.kind is each.VAR_POSITIONAL), Any)
    extra = next((each.annotation for each in parameters if each.kind is each.VAR_KEYWORD), Any)
    hints = {each.name: each.annotation for each in parameters}
    kwargs = mask_by_name(view["kwargs"])
    if get_origin(extra) is Unpack:
        kwargs, extra = mask_by_hint(kwargs, extra), Any
    positional += [rest] * len(view["args"])
    return {
        "args": [mask_by_hint(value, hint) for value, hint in zip(args, positional, strict=False)],
        "kwargs": {name: mask_by_hint(value, hints.get(name, extra)) for name, value in kwargs.items()},
    }


def mask_by_repr(
    arguments: Any, shown: object, max_length: int, hints: Sequence[Any] = (), levels: int | None = _REPR_DEPTH
) -> Any:
    """Mask the values that are not in their place in `shown`, the message's `argsrepr` or `kwargsrepr`.

    Celery sets these headers on every message, so values that it merely abbreviated (past `max_length` characters, or
    `levels` deep) are not secrets. Nor are the defaults of models in `hints`, which are filled in after the repr. But a
    repr that hides anything is the producer's own, and then only what it spells out is shown.
    """
    if not isinstance(shown, str):
        return arguments
    if shown == repr(tuple(arguments) if isinstance(arguments, list) else arguments):  # usual, and far cheaper
        return arguments
    shown = clean(shown)[:MAX_REPR_LENGTH]
    for text in {each for each in list_scalars(arguments, keys=True) if isinstance(each, str) and each.endswith("\\")}:
        # Celery does not escape backslashes, so this string's closing quote looks escaped.
        literal = "'" + text.replace("'", "\\'")
        shown = re.sub(rf"(?<={re.escape(literal)})(?='[,:)\]}}])", " ", shown)
    limits = min(max_length or _REPR_LENGTH, _REPR_LENGTH), min(levels or _REPR_DEPTH, _REPR_DEPTH)
    comparison = _ReprComparison(shown, *limits, [*_field_defaults(hints, set())])
    masked = comparison.mask(arguments, shown, 0)
    return comparison.mask(arguments, shown, 0) if comparison.is_custom else masked


class _ReprComparison:
    """Compare each value with its part of a repr. Once it `is_custom`, no abbreviation is taken for Celery's."""

    def __init__(self, shown: str, max_length: int, levels: int, defaults: list[tuple[str, Any]]) -> None:
        self.is_custom = False
        self._levels = levels
        self._defaults = defaults
        self._room = max_length - len(shown)
        self._is_full = len(shown) >= max_length * 0.9
        # The SQL function enqueue() cuts its JSON without a mark.
        self._is_cut = self._is_full and (len(shown) == _REPR_LENGTH or bool(_CUT_END.search(shown[-50:])))

    def mask(self, value: Any, part: str, depth: int) -> Any:
        """Return `value` without what `part` does not show."""
        if value is None or value in ("", [], {}):
            return value
        is_envelope = depth > 0 and isinstance(value, dict) and value.keys() == {"__type__", "__value__"}
        if not is_envelope and isinstance(value, dict | list):
            return self._mask_container(value, part, depth)
        if _shows(part, value) or (not self.is_custom and self._is_shortened(part, value)):
            return value
        # An object's own repr can hide a field, as that of SecretStr does.
        self.is_custom |= not _OBJECT.match(part)
        return MASK

    def _mask_container(self, value: dict[str, Any] | list[Any], part: str, depth: int) -> Any:
        if depth and _ABBREVIATED.fullmatch(part):
            self.is_custom |= depth < self._levels
            return MASK if self.is_custom else value
        if not self.is_custom and self._is_cut_object(part):
            return value
        masked: Any
        if isinstance(value, dict):
            entries = split_entries(part)
            masked = {key: self._mask_entry(key, item, entries, part, depth + 1) for key, item in value.items()}
        else:
            items = split_items(part)
            if depth and len(items) >= len(value) and _is_set(value) and all(_shows(part, each) for each in value):
                return value  # validation may have reordered it
            places = chain(items, repeat(None))
            masked = [self._mask_item(item, own, part, depth + 1) for item, own in zip(value, places, strict=False)]
        # The keys and the length of a hidden container are hidden too.
        is_stand_in = not (part.startswith(("(", "[", "{")) or _OBJECT.match(part))
        return MASK if depth and is_stand_in and masked != value else masked

    def _mask_entry(self, key: str, value: Any, entries: Mapping[str, str], container: str, depth: int) -> Any:
        own = next((entries[each] for form in _spellings(key) for each in (form, f"{form} ") if each in entries), None)
        if own is None and depth > 1 and (key, value) in self._defaults:
            return value
        return self._mask_item(value, own, container, depth)

    def _mask_item(self, value: Any, own: str | None, container: str, depth: int) -> Any:
        """Mask an item by its `own` part. Without one, as in a set or an object, it may be anywhere in `container`."""
        if own in (None, "", "...") and self._is_cut and not self.is_custom:
            return value
        return self.mask(value, container if own is None else own, depth)

    def _is_cut_object(self, part: str) -> bool:
        return self._is_full and "..." in part and _OBJECT.match(part) is not None

    def _is_shortened(self, part: str, value: Any) -> bool:
        """Return whether `part` is the start of a value that did not fit. Celery cuts text at a space if it can."""
        if self._is_cut_object(part):
            return True
        start = re.sub(r"^b?['\"]|\.\.\.'?$", "", part)
        if not (self._is_cut or part.endswith(("...", "...'"))):
            return False
        return any(
            form.startswith(start) and len(form) >= self._room and (self._is_full or form[len(start) :][:1] == " ")
            for text in _list_texts(value)
            for form in _spellings(text)
        )


def _is_set(items: list[Any]) -> bool:
    return all(isinstance(each, str | int | float) for each in items) and len(set(items)) == len(items)


def _shows(part: str, value: Any) -> bool:
    """Return whether a part of a repr spells out a scalar, or the value in one of kombu's envelopes."""
    if isinstance(value, dict) and value["__type__"] not in _ENVELOPES:  # a type that the application has registered
        if f"{value['__type__']}(".lower() in part.lower():
            return True
        return all(_shows(part, each) for each in list_scalars(value["__value__"]))
    for text in _list_texts(value):
        if any(_occurs(form, part) for form in _spellings(text)) or (_TIME.match(text) and _TIME_REPR.search(part)):
            return True
        with suppress(ValueError):
            if not isinstance(value, str) and float(text) == float(part.strip("'")):
                return True
    return False


def _list_texts(value: Any) -> Iterator[str]:
    """Yield the texts for which a JSON value may stand."""
    match value:
        case {"__type__": "base64", "__value__": encoded}:
            yield from _list_texts(f"base64:{encoded}")
        case {"__type__": "uuid", "__value__": {"hex": str(digits)}}:
            yield digits
            yield "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))
        case {"__value__": inner}:
            yield from _list_texts(inner)
        case str() if value.startswith("base64:"):
            yield value
            with suppress(ValueError):
                data = b64decode(value[7:])
                yield from (data.hex(), repr(data)[2:-1], clean(data.decode(errors="replace")))
        case bool():
            yield from (str(value), str(value).lower())
        case float() if value.is_integer():
            yield from (str(value), str(int(value)))
        case _:
            yield _NOT_FINITE.get(text := clean(str(value)), text)
            yield text


def _field_defaults(hints: Iterable[Any], seen: set[type]) -> Iterator[tuple[str, Any]]:
    """Yield the name and JSON default of each visible field of the models and dataclasses in `hints`."""
    for hint in hints:
        yield from _field_defaults(get_args(hint), seen)
        if not isinstance(hint, type) or hint in seen:
            continue
        seen.add(hint)
        fields: dict[str, Any] = getattr(hint, "model_fields", None) or getattr(hint, "__dataclass_fields__", {})
        for name, field in fields.items():
            with suppress(ValueError, PydanticSerializationError):  # no default, or not serialisable
                if field.repr:
                    yield getattr(field, "alias", None) or name, to_jsonable_python(field.default)
        yield from _field_defaults(get_field_hints(hint).values(), seen)


def _occurs(text: str, shown: str) -> bool:
    """Return whether `text` occurs in a repr as a whole value, not as a key or as part of a word."""
    start = shown.find(text)
    while start >= 0:
        before = shown[start - 1 : start]
        after = shown[start + len(text) :][:2]
        if not (before.isalnum() or after[:1].isalnum() or after in ("':", '":')):
            return True
        start = shown.find(text, start + 1)
    return False


def _spellings(text: str) -> set[str]:
    forms = {text, repr(text)[1:-1], json.dumps(text)[1:-1], text.replace("'", "\\'"), text.replace("'", "''")}
    # A database that is not in UTF-8 escapes the stored arguments, but not the message's reprs.
    restored = restore_characters(text)
    return forms if restored == text else forms | _spellings(restored)


def mask_headers(headers: Any) -> Any:
    """Mask credential headers, also in nested containers."""
    if isinstance(headers, (list, tuple)):
        return mask_by_name([mask_headers(item) for item in headers])
    if not isinstance(headers, Mapping):
        return headers
    return {
        name: MASK if CREDENTIAL_HEADER.search(str(name)) or is_credential(str(name)) else mask_headers(value)
        for name, value in headers.items()
    }


def list_scalars(value: Any, *, keys: bool = False) -> Iterator[Any]:
    """Yield the values that are not containers, and optionally the keys, at any depth."""
    if keys and isinstance(value, dict):
        yield from value
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from list_scalars(item, keys=keys)
    else:
        yield value


def masked_values(original: Any, masked: Any) -> Iterator[str]:
    """Yield, as strings, the scalars of `original` that `masked` hides, and the hidden parts of its strings."""
    if isinstance(original, dict):
        if masked == MASK:  # a key that is no field name is data, such as an address
            yield from (name for name in map(str, original) if not name.replace("-", "_").isidentifier())
        for name, item in original.items():
            yield from masked_values(item, masked.get(name) if isinstance(masked, dict) else masked)
    elif isinstance(original, list):
        for index, item in enumerate(original):
            yield from masked_values(item, masked[index] if isinstance(masked, list) else masked)
    elif original is not None and original != masked:
        if masked == MASK:
            yield str(original)
        if isinstance(original, str):  # an error may quote only the token of "Bearer token"
            yield from (original[start:end] for start, end in _find_in_text(original))


def may_quote(text: str, value: Any) -> bool:
    """Return whether `text` may hold anything that `masked_values` could yield for `value`, whatever is masked.

    This is much faster than finding out what is.
    """
    if _ESCAPE_OR_CUT.search(text):
        return True
    keys: set[str] = set()
    scalars: set[str] = set()
    level = [value]
    while level:
        dicts = [each for each in level if isinstance(each, dict)]
        lists = [each for each in level if isinstance(each, list)]
        keys.update(*dicts)
        scalars.update([str(each) for each in level if each is not None and not isinstance(each, (dict, list))])
        level = [*chain.from_iterable(map(dict.values, dicts)), *chain.from_iterable(lists)]
    carriers = {*filter(_MARK_IN_TEXT.search, scalars), *filter(KNOWN_TOKEN.search, scalars)}
    carriers.update(each for each in scalars if "<U+" in each)
    candidates = chain(scalars, masked_values([dict.fromkeys(keys), *carriers], MASK))
    return any(len(each) >= _MIN_SECRET_LENGTH for each in filter(text.__contains__, candidates))


def _mask_abbreviated(text: str, secret: str) -> str:
    """Mask the start of `secret` before an ellipsis and its end after one, as in pydantic's and reprlib's output."""
    if "..." not in text and "…" not in text:
        return text
    parts = re.split(r"(\n… cut …\n|\.\.\.|…)", text)  # the first is how `bounded` shortens a traceback
    for index in range(1, len(parts), 2):
        before = parts[index - 1]
        after = parts[index + 1]
        sizes = range(min(len(secret), len(before)), 3, -1) if secret[:4] in before else ()
        if size := next((size for size in sizes if before.endswith(secret[:size])), 0):
            parts[index - 1] = before[:-size] + MASK
        sizes = range(min(len(secret), len(after)), 3, -1) if secret[-4:] in after else ()
        if size := next((size for size in sizes if after.startswith(secret[-size:])), 0):
            parts[index + 1] = MASK + after[size:]
    return "".join(parts)


def build_scrubber(secrets: Iterable[str]) -> Callable[[Any], Any]:
    """Return a function that masks these secrets, and all that `mask_text` finds, in a structure of strings."""
    known = {
        form for secret in secrets if len(secret) >= _MIN_SECRET_LENGTH for form in (secret, restore_characters(secret))
    }
    in_urls = {encode(secret, safe="", errors="replace") for secret in known for encode in (quote, quote_plus)}
    forms = sorted(in_urls.union(*map(_spellings, known)), key=len)

    def scrub(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: scrub(item) for name, item in value.items()}
        if isinstance(value, list):
            return [scrub(item) for item in value]
        if not isinstance(value, str):
            return value
        if (restored := restore_characters(value)) != value and not all(map(str.isascii, forms)):
            value = restored  # a database that is not in UTF-8 may have escaped a secret
        for form in reversed(forms):
            if len(form) >= 8:
                value = _mask_abbreviated(value.replace(form, MASK), form)
            elif form in value:
                value = re.sub(rf"(?<!\w){re.escape(form)}(?!\w)", MASK, value)
        return mask_text(value)

    return scrub
