"""Find the secrets in a job's arguments and replace them with a mask.

A value is secret if its name says so, if its type hint is one of pydantic's secret types, or if the producer left it
out of `argsrepr` or `kwargsrepr`. A name can also be inside a string, such as a URL or a JSON document. These functions
work on decoded JSON and never modify their input.
"""

import dataclasses
import inspect
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, NotRequired, Required, Union, Unpack, get_args, get_origin, get_type_hints
from urllib.parse import quote, quote_plus, unquote

from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr
from pydantic_core import PydanticSerializationError, to_jsonable_python

from harness.core.reprs import Repr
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
#: Matches a name that only describes a credential, such as `token_id`.
_METADATA_NAME = re.compile(r"_(?:ids?|pk|count|type|length|limit|ttl|at|in|expiry|expires)$")
#: The ways in which text carries a credential: what precedes it, with its `name` if it has one, and the value itself.
#: None matches a line of source code that only passes a variable, so tracebacks stay readable.
_IN_TEXT = tuple(
    (re.compile(before, re.MULTILINE), re.compile(value))
    for before, value in (
        (r"://[^/\s:@]*:", r"[^\s/]+(?=@)"),  # a URL's password
        (r"[?&](?P<name>[\w.%\[\]-]{1,64})=", r"[^\s&#'\"<>]+"),  # a query string
        (r"(?<![^\s;])(?P<name>[\w-]{1,64})=", r"[^\s&;,()'\"]+(?![^\s&;])"),  # a form, a DSN or an option
        (r"(?<![\w-])(?P<name>[\w-]{1,64})(?:': |=)b?'", r"(?:\\.|[^\\'\n])+"),  # a repr
        (r'(?<![\w-])(?P<name>[\w-]{1,64})(?:": ?|=)"', r'(?:\\.|[^\\"\n])+'),  # JSON
        (r"^(?P<name>(?i:authorization|cookie|\w{1,32}-[\w-]{1,32})): ", r"[^\r\n]+"),  # an HTTP header
        (r"\bBearer (?![a-z]+(?![\w-]))", r"[\w.~+/=-]{8,}"),
    )
)
#: Celery abbreviates containers from this depth on.
_REPR_DEPTH = 3
#: Types that a repr and a JSON view spell differently: a mark in the repr, and a pattern for the view.
_CONVERTED = (
    ("datetime.", r"\d{4}-\d\d-\d\d|\d\d:\d\d|-?PT?\d"),
    ("b'", "base64:"),
    ("nan", "NaN$"),
    ("inf", "-?Infinity$"),
)


def to_snake_case(name: str) -> str:
    """Convert `orderId`, `CVVNumber` or `X-Api-Key` to lower-case words that are joined by underscores."""
    return re.sub(r"(?<=[a-z\d])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z]{2})|\W+", "_", name[:200]).lower()


@lru_cache(maxsize=1024)
def is_credential(name: str) -> bool:
    """Return whether a name such as `password` or `accessToken` denotes a credential."""
    words = re.sub(r"(?<=[a-z])(?=[A-Z])|\W+", "_", name[:200]).lower()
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
        case [str(key), str(item)] if key.replace("-", "_").isidentifier():  # a header or a form field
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
    return "".join([*parts, text[done:]]) if parts else text


def _find_in_text(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each credential in a string. They can overlap."""
    if ":" not in text and "=" not in text and "Bearer" not in text:
        return
    for before, value in _IN_TEXT:
        done = 0
        for start in before.finditer(text):
            name = start.groupdict().get("name")
            if start.end() < done or (name and not is_credential(unquote(name))):
                continue
            found = value.match(text, start.end())
            if found and not (name and name.endswith("tokens") and found[0].isdecimal()):
                done = found.end()
                yield found.span()


def mask_by_hint(value: Any, hint: Any) -> Any:
    """Mask the parts of `value` that `hint` declares secret, including fields of models and items of containers."""
    if value is None or hint is Any or hint is inspect.Parameter.empty:
        return value
    if isinstance(hint, str):  # an annotation that could not be resolved
        return MASK if "Secret" in hint else value
    origin = get_origin(hint) or hint
    parameters = get_args(hint)
    if origin in (Annotated, Required, NotRequired, Unpack):
        return mask_by_hint(value, parameters[0])
    if origin in (Union, UnionType):
        for member in parameters:
            value = mask_by_hint(value, member)
        return value
    if not isinstance(origin, type):  # `type X = ...` or NewType
        return mask_by_hint(value, getattr(origin, "__value__", getattr(origin, "__supertype__", Any)))
    if issubclass(origin, (Secret, SecretStr, SecretBytes)):
        return MASK
    if issubclass(origin, RootModel):
        return mask_by_hint(value, origin.model_fields["root"].annotation)
    fields = _field_hints(origin)
    if isinstance(value, dict):
        default = parameters[-1] if parameters else Any
        return {name: mask_by_hint(item, fields.get(name, default)) for name, item in value.items()}
    if isinstance(value, list):
        hints = [each for each in parameters if each is not ...] or [*fields.values()] or [Any]
        return [mask_by_hint(item, hints[min(index, len(hints) - 1)]) for index, item in enumerate(value)]
    # A scalar in place of a container of secrets is an invalid payload, and probably still a secret.
    return mask_by_hint(value, parameters[-1]) if parameters else value


def _field_hints(cls: type) -> dict[str, Any]:
    """Return the hints of a model, dataclass, TypedDict or NamedTuple, by field name and alias."""
    if issubclass(cls, BaseModel):
        hints: dict[str, Any] = {}
        for name, field in cls.model_fields.items():
            choices = getattr(field.validation_alias, "choices", [field.validation_alias])
            aliases = (name, field.alias, field.serialization_alias, *choices)
            hints |= {alias: field.annotation for alias in aliases if isinstance(alias, str)}
        return hints
    if not (dataclasses.is_dataclass(cls) or issubclass(cls, (dict, tuple))):
        return {}
    try:
        return get_type_hints(cls)
    except (NameError, TypeError):
        return {name: str(hint) for name, hint in inspect.get_annotations(cls).items()}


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


def mask_by_repr(arguments: Any, shown: object, max_length: int, hints: Sequence[Any] = ()) -> Any:
    """Mask the values that do not occur in `shown`, the message's `argsrepr` or `kwargsrepr`.

    Celery sets these headers on every message, so values that it merely abbreviated (past `max_length` characters, or
    nested too deeply) are not secrets. Nor are the defaults of models in `hints`, which are filled in after the repr.
    """
    if not isinstance(shown, str):
        return arguments
    shown = clean(shown)
    is_truncated = len(shown) >= max_length * 0.9 and "..." in shown
    is_abbreviated = any(mark in shown for mark in ("{...}", "[...]", "(...)"))

    def is_shown(value: Any, key: str | None) -> bool:
        text = clean(str(value))
        if is_truncated and f"'{key}': " not in shown:
            return True
        if any(_occurs(form, shown) for form in _spellings(text)):
            return True
        if isinstance(value, float) and value.is_integer() and _occurs(str(int(value)), shown):
            return True
        if f"'{key}': '" not in shown and any(mark in shown and re.match(form, text) for mark, form in _CONVERTED):
            return True
        if not is_truncated:
            return False
        _, found, after = shown.rpartition(f"'{key}': ")
        start = after.lstrip("'").partition("...")[0][:8]
        return any(form.startswith(start) for form in _spellings(text)) or shown.count(found) > 1

    defaults = [*_field_defaults(hints, set())]

    def visit(value: Any, key: str | None, depth: int) -> Any:
        if depth > 1 and (key, value) in defaults and f"'{key}'" not in shown:
            return value
        if depth and isinstance(value, dict) and value.keys() == {"__type__", "__value__"}:  # kombu's datetime, UUID...
            is_named = f"{value['__type__']}(" in shown.lower() or (value["__type__"] == "base64" and "b'" in shown)
            return value if is_named or is_shown(value["__value__"], key) else MASK
        if isinstance(value, (dict, list)) and depth >= _REPR_DEPTH and is_abbreviated:
            return value
        if isinstance(value, dict):
            return {name: visit(item, name, depth + 1) for name, item in value.items()}
        if isinstance(value, list):
            return [visit(item, None, depth + 1) for item in value]
        return value if value in (None, "") or isinstance(value, bool) or is_shown(value, key) else MASK

    return visit(arguments, None, 0)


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
        yield from _field_defaults(_field_hints(hint).values(), seen)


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
    return {text, repr(text)[1:-1], json.dumps(text)[1:-1], text.replace("'", "\\'"), text.replace("'", "''")}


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


def list_scalars(value: Any) -> Iterator[Any]:
    """Yield the values that are not containers, at any depth."""
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from list_scalars(item)
    else:
        yield value


def masked_values(original: Any, masked: Any) -> Iterator[str]:
    """Yield, as strings, the scalars of `original` that `masked` hides, and the hidden parts of its strings."""
    if isinstance(original, dict):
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


def _mask_abbreviated(text: str, secret: str) -> str:
    """Mask the start of `secret` before an ellipsis and its end after one, as in pydantic's and reprlib's output."""
    parts = re.split(r"(\.\.\.|…)", text)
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
    known = [secret for secret in secrets if len(secret) > 2]
    in_urls = {encode(secret, safe="", errors="replace") for secret in known for encode in (quote, quote_plus)}
    forms = sorted(in_urls.union(*map(_spellings, known)), key=len)

    def scrub(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: scrub(item) for name, item in value.items()}
        if isinstance(value, list):
            return [scrub(item) for item in value]
        if not isinstance(value, str):
            return value
        for form in reversed(forms):
            if len(form) >= 8:
                value = _mask_abbreviated(value.replace(form, MASK), form)
            elif form in value:
                value = re.sub(rf"(?<!\w){re.escape(form)}(?!\w)", MASK, value)
        return mask_text(value)

    return scrub
