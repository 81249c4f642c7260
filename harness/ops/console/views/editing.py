"""The edit form: convert a dead letter's arguments to text fields and back, and list the differences."""

from collections.abc import Mapping
from typing import Any

from harness.arguments.masks import find_masks
from harness.arguments.numbers import parse_json
from harness.core.errors import Refused
from harness.core.quoting import dump_json, escape
from harness.ops.letters.edit import Form, get_changed_names


def build_fields(form: Form, typed: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return a field for each parameter and each surplus argument, keeping what was already typed."""
    return [
        {
            "name": _key(name),
            "value": typed.get(f"argument.{_key(name)}", _render(form, name)),
            "is_json": not _is_text(form, name),
            "removable": name in form.values and name not in form.schema["required"],
            "removed": f"remove.{_key(name)}" in typed,
            "has_asterisks": (text := typed.get(f"argument.{_key(name)}")) != _render(form, name) and find_masks(text),
        }
        for name in form.schema["properties"] | form.values
    ]


def parse_arguments(form: Form, typed: Mapping[str, str]) -> dict[str, Any]:
    """Return the edited arguments. A field that still has its rendered text is not parsed, so it cannot change."""
    arguments = dict(form.values)
    names = form.schema["properties"] | form.values
    known = {f"{prefix}.{_key(name)}" for name in names for prefix in ("argument", "remove")}
    if unknown := sorted(name for name in typed if "." in name and name not in known):
        raise Refused(f"Unknown fields: {', '.join(unknown)}.")
    for name in names:
        rendered = _render(form, name)
        # Browsers submit every line break as CRLF.
        text = typed.get(f"argument.{_key(name)}", rendered).replace("\r\n", "\n")
        if f"remove.{_key(name)}" in typed:
            arguments.pop(name, None)
        elif text != rendered:
            arguments[name] = text if _is_text(form, name) else _parse_json(name, text)
    return arguments


def list_literals(arguments: Mapping[str, Any], typed: Mapping[str, str]) -> list[str]:
    """Return the places whose asterisks the operator has confirmed not to be masks."""
    return find_masks(arguments) if typed.get("literal") == "on" else []


def build_diff(form: Form, arguments: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return the old and new value, as JSON, of each argument that differs."""

    def show(values: Mapping[str, Any], name: str) -> str:
        return dump_json(values[name]) if name in values else "(not set)"

    return [
        {"name": _key(name), "before": show(form.values, name), "after": show(arguments, name)}
        for name in get_changed_names(form.values, arguments)
    ]


def _key(name: str) -> str:
    return dump_json(name)[1:-1]


def _is_text(form: Form, name: str) -> bool:
    """Return whether the argument is a string that a textarea returns unchanged. Others are edited as JSON."""
    value = form.values.get(name, "")
    is_string = form.schema["properties"].get(name, {}).get("type") == "string"
    return is_string and isinstance(value, str) and escape(value, keep="\n") == value


def _render(form: Form, name: str) -> str:
    if name not in form.values:
        return ""
    return str(form.values[name]) if _is_text(form, name) else dump_json(form.values[name])


def _parse_json(name: str, text: str) -> Any:
    try:
        return parse_json(text)
    except (ValueError, RecursionError) as error:
        if text.lstrip().startswith(("{", "[", '"')):
            raise Refused(f"Argument {name!r} is not valid JSON: {error}.") from None
        return text
