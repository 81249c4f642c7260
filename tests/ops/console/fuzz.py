"""Fuzz the API with requests that schemathesis generates from its OpenAPI schema."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from schemathesis.checks import CHECKS, load_all_checks

from tests.ops.console.conftest import EVERYTHING, Console

load_all_checks()
#: Invalid input may yield 404 or 409 if those conditions are checked first, so that check is omitted.
CHECKED = [
    check
    for check in CHECKS.get_all()
    if check.__name__ not in ("positive_data_acceptance", "negative_data_rejection", "ignored_auth", "use_after_free")
]


def fuzz(console: Console, examples: int, on_operation: Callable[[str], None] = bool) -> tuple[int, list[str]]:
    """Fuzz every operation. Return the number of requests, and each failure with a reproducing request.

    `on_operation` is called with the name of each operation before it begins.
    """
    schema = schemathesis.openapi.from_asgi("/api/v1/openapi.json", console.app)
    headers = {"Authorization": f"Bearer {console.token(*EVERYTHING)}"}
    sent, faults = 0, []
    for found in schema.get_all_operations():
        operation = found.ok()
        on_operation(operation.label)

        @settings(
            max_examples=examples,
            deadline=None,
            database=None,
            phases=[Phase.explicit, Phase.generate],
            suppress_health_check=list(HealthCheck),
        )
        @given(case=operation.as_strategy())
        def send(case: Any) -> None:
            nonlocal sent
            sent += 1
            case.call_and_validate(headers=headers, checks=CHECKED)

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # raised by the library
            try:
                send()
            except Exception as error:
                faults.append(f"{operation.label}: {error}")
    return sent, faults
