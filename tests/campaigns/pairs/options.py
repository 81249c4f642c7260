"""The values that the campaign gives to each job option. `plan.list_options` fails for an option without a row."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from celery import Task

from harness import Limit, Unique
from tests.campaigns.pairs import journal
from tests.campaigns.pairs.case import DEBOUNCE, IN_FLIGHT, MAX_WAIT, SLOTS, SPACING, Case

#: Long enough never to be reached on a busy machine.
TIME_LIMIT = 200


class Down(Exception):
    """The error of a dependency that is unavailable."""


class Wrapping(Task):  # type: ignore[misc]
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return super().__call__(*args, **kwargs)


def is_fixed(session: Any, arguments: dict[str, Any]) -> bool:
    return any(journal.is_set(f"fixed-{note}") for note in re.findall(r"private-\w+-\d+-", str(arguments)))


def slots(case: Case, **more: Any) -> Limit:
    return Limit(f"{case.name}-slots", concurrency=SLOTS, **more)


def rate(case: Case) -> Limit:
    return Limit(f"{case.name}-rate", key="{key}", rate=f"{1 / SPACING:.0f}/s")


#: Options that every case has a value for, and the factor or attribute that sets it.
SET_ELSEWHERE = {"atomic": "level"}
ROWS: dict[str, Callable[[Case], dict[str, Any]]] = {
    "consumer": lambda case: {"consumer": f"former-{case.name}"},
    "remember": lambda case: {"remember": "forever"},
    "validate": lambda case: {"validate": False},
    "policy": lambda case: {},  # changes `Case.attempts` and `Case.backoff`
    "permanent": lambda case: {"permanent": (Down,)},
    "retry": lambda case: {"retry": (KeyError,)},
    "time_limit": lambda case: {"time_limit": TIME_LIMIT},
    "soft_time_limit": lambda case: {"soft_time_limit": TIME_LIMIT - 10},
    "effects": lambda case: {"effects": "external"} | ({"time_limit": TIME_LIMIT} if case.level == "atomic" else {}),
    "claim_margin": lambda case: {"claim_margin": 5},
    "unknown": lambda case: {"unknown": (Down,)},
    "can_replay": lambda case: {"can_replay": is_fixed},
    "max_replays": lambda case: {"max_replays": 1},
    "max_age": lambda case: {"max_age": 3600},
    "on_expired": lambda case: {"on_expired": "drop"},
    "on_conflict": lambda case: {"on_conflict": "drop"},
    "on_dead": lambda case: {"on_dead": "block"},
    "max_in_flight": lambda case: {"max_in_flight": IN_FLIGHT},
    "lock": lambda case: {"lock": f"{case.name}:{{key}}"},
    "defer_commits": lambda case: {"defer_commits": True},
    "send_on_commit": lambda case: {"send_on_commit": True},
    "inject_into_call": lambda case: {"inject_into_call": True, "base": Wrapping},
    "together/calls": lambda case: {"together": 5},
    "together/batch": lambda case: {"together": 5},  # the handler takes a Batch
    "status": lambda case: {"status": True},
    "unique/wait": lambda case: {"unique": "{key}"},
    "unique/debounce": lambda case: {"unique": Unique("{key}", debounce=DEBOUNCE, max_wait=MAX_WAIT)},
    "unique/skip": lambda case: {"unique": Unique("{key}", while_running="skip")},
    "limits/slots": lambda case: {"limits": [slots(case)]},
    "limits/rate": lambda case: {"limits": [rate(case)]},
    "limits/prioritized": lambda case: {"limits": [slots(case, prioritized=True)]},
    "limits/both": lambda case: {"limits": [slots(case), rate(case)]},
}


def build_keywords(case: Case) -> dict[str, Any]:
    """Return the case's keywords for `@harness.job`."""
    return {name: value for row in sorted(case.options & ROWS.keys()) for name, value in ROWS[row](case).items()}


def is_supported(case: Case) -> bool:
    """Return False if the revision under test predates an argument that the case uses."""
    try:
        build_keywords(case)
    except TypeError:
        return False
    return True
