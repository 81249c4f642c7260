"""Generate the page of job options from their declarations. docs/make/reference.py writes it."""

from harness.jobs.options.option import Option
from harness.options import OPTIONS

#: The page's sections: the options in each, and where to read more.
SECTIONS = {
    "Transactions": (
        "atomic defer_commits send_on_commit together",
        "[Jobs in one transaction](../howto/transactions.md), [Jobs that commit for themselves]"
        "(../howto/own-commits.md), [The outbox](../howto/enqueue.md#the-outbox) and [Batching](../howto/batching.md)",
    ),
    "Retries and replay": (
        "policy retry permanent can_replay max_replays max_age",
        "[Retries and automatic replay](../howto/retries.md)",
    ),
    "Deduplication": ("remember consumer on_conflict", "[Guarantees](../explanation/guarantees.md)"),
    "Time limits and expiry": ("time_limit soft_time_limit on_expired", "[Failure modes](failures.md)"),
    "External effects": ("effects unknown claim_margin", "[External effects](../howto/external-effects.md)"),
    "Concurrency and order": (
        "unique lock limits on_dead max_in_flight",
        "[Unique jobs](../howto/unique.md), [Mutual exclusion](../howto/transactions.md#mutual-exclusion), "
        "[Limits](../howto/limits.md) and [Ordering](../howto/ordering.md)",
    ),
    "Arguments": (
        "validate inject_into_call",
        "[Arguments and typing](../howto/typing.md) and [Base classes](celery.md#base-classes-and-decorators)",
    ),
    "Status and cancellation": ("status", "[Status, progress and cancellation](../howto/status.md)"),
}
INTRODUCTION = """\
# Job options

```python
from sqlalchemy.orm import Session

from shop import harness


@harness.job(retry=ConnectionError, unique="account:{account}", time_limit=60)
def refresh_balance(session: Session, account: int) -> None: ...
```

Set an option in the decorator, or as an attribute of a subclass of [`JobTask`](api/jobs.md#jobtask). Most jobs need
none, or only `atomic`, `retry`, `unique`, `limits` and `status`. Two options *conflict* if a job cannot change both
from their defaults.

The decorator also takes Celery's own options, such as `name`, `queue` and `bind`.
[Celery compatibility](celery.md#differences-in-a-job) lists those that work differently in a job.
"""
MISTAKES = """\
## Misspelt options

As in Celery, an unknown keyword becomes an attribute of the task. A keyword that resembles an option, or a value of the
wrong type, raises `UsageError`. If it is your own attribute, rename it. The [check](checks.md) `ignored-options`
reports the options of other queues, such as `retries=3`.
"""


def job_options() -> str:
    options = {option.name: option for option in OPTIONS}
    placed = [name for names, _ in SECTIONS.values() for name in names.split()]
    if sorted(placed) != sorted(options):
        raise ValueError(f"SECTIONS must list each option once: {set(placed) ^ set(options)}")
    parts = []
    for title, (names, guides) in SECTIONS.items():
        parts += [f"## {title}\n\nSee {guides}.\n", *(_describe(options[name]) for name in names.split())]
    return "\n".join([INTRODUCTION, *parts, MISTAKES])


def _describe(option: Option) -> str:
    lines = [f"### {option.name}\n", f"{option.doc[0].upper()}{option.doc[1:]}\n", f"- Value: {option.expected}."]
    if option.default is not None and "default" not in option.doc.lower():
        lines.append(f"- Default: `{option.default!r}`.".replace("'", '"'))
    if others := [_link(other.name) for other in OPTIONS if _excludes(option, other) or _excludes(other, option)]:
        lines.append(f"- Conflicts with {', '.join(others)}.")
    return "\n".join(lines) + "\n"


def _excludes(option: Option, other: Option) -> bool:
    return other.name in option.conflicts or (other.name == "together" and not option.shares_transaction)


def _link(name: str) -> str:
    return f"[`{name}`](#{name})"
