"""Choose a tracked task's next step from what its runs were seen to do."""

from dataclasses import dataclass, replace

from harness.ops.adoption.profile import Profile

#: The effects that no rollback undoes. A thread's work is not observed, so it may be such a call.
CALLS = ("network", "subprocess", "concurrency")
#: The pools that run a job in one transaction.
_POOLS = {"prefork", "solo", "thread"}


@dataclass(frozen=True, slots=True)
class Suggestion:
    """The next adoption step for a task.

    Attributes:
        action: One line, which is printed for each task.
        explanation: The same for every task with a step of this name.
        page: The title of the manual's page that the reader needs for this step, if any.
        decorator: The decorator that makes the task a job, or None if the step is not to make it one.
    """

    name: str
    action: str
    explanation: str
    page: str | None = None
    decorator: str | None = None


_ONE_TRANSACTION = (
    "Replace the task's decorator, and keep its options other than acks_late. Its writes and sends then commit "
    "together, exactly once. Nothing is visible until it ends. A failure undoes every write, even a saved status, and "
    "is retried. So check that no other branch calls out, and that no `except` hides an error. Check its type hints "
    "too, because a job rejects arguments that do not fit them."
)
WAIT = Suggestion(
    "wait", "Let it run, or rehearse it as it is.", "A task that was not seen to succeed may do anything."
)
ASK = Suggestion(
    "ask",
    "Decide whether a repeat of its calls does harm.",
    "No rollback undoes a call, so any retry, redelivery or replay can repeat it. If that is harmless, as when it "
    "fetches a page, treat it as a task that only writes. If not, as when it charges a card, no decorator is "
    "enough: the provider must deduplicate the call, or a person must check each call that is in doubt.",
    page="External effects",
)
KEEP = Suggestion("keep", "Leave it tracked.", "No observed run has written or called out.")
REVIEW = Suggestion(
    "review",
    "Before you make it one transaction, look up what changes for:",
    "In one transaction, these can lose work or make the job fail. Leave the task tracked until it passes a rehearsal.",
    page="Jobs in one transaction",
)
DJANGO = Suggestion(
    "django",
    "Make it one transaction:",
    f'{_ONE_TRANSACTION} Harness() must have database="django".',
)
SQLALCHEMY = Suggestion(
    "sqlalchemy",
    "Make it one transaction:",
    f"{_ONE_TRANSACTION} Harness() must have the task's engine as sessions=.",
)
ASYNC_SQLALCHEMY = Suggestion(
    "async_sqlalchemy",
    "Make it an async def in one transaction:",
    f"{SQLALCHEMY.explanation} Replace asyncio.run() with await. Code that calls the task directly must then await it.",
)


def choose_step(task: str, observed: Profile | None, *, is_periodic: bool, django_alias: str | None) -> Suggestion:
    """Return the first step that applies to a task.

    Args:
        task: The task's name.
        observed: None if no run has finished under observation.
        is_periodic: Whether a beat entry sends it.
        django_alias: The Django connection that a job's transaction would use, if the harness has one.
    """
    if observed is None:
        return WAIT
    if calls_out(observed):
        return ASK
    if not observed.commits:
        has_succeeded = observed.runs > observed.failures + observed.logged_errors
        return KEEP if has_succeeded else WAIT  # an error may have come before its first write or call
    if obstacles := _list_obstacles(observed, django_alias or "default"):
        return replace(REVIEW, action=f"{REVIEW.action} {', '.join(obstacles)}.")
    step = _choose_form(observed)
    options = [] if step is DJANGO else ["defer_commits=True"]
    if is_periodic:  # each due time has its own ID, so only a lock keeps two runs apart
        template = task.replace("{", "{{").replace("}", "}}")
        options.append(f"lock={template!r}")
    decorator = f"@harness.job({', '.join(options)})" if options else "@harness.job"
    return replace(step, action=f"{step.action} {decorator}", decorator=decorator)


def calls_out(observed: Profile) -> bool:
    """Return whether a run has called the network, or started a process or a thread."""
    return any(kind in observed.effects for kind in CALLS)


def _choose_form(observed: Profile) -> Suggestion:
    if observed.uses_django:
        return DJANGO
    return ASYNC_SQLALCHEMY if observed.awaits_sqlalchemy else SQLALCHEMY


def _list_obstacles(observed: Profile, django_alias: str) -> list[str]:
    """Name what a task does besides writing that one transaction would change."""
    can_join = [name == f"django:{django_alias}" or name.startswith("postgresql:") for name in observed.databases]
    seen = {
        "files": "file" in observed.effects,
        "a cache or a Redis lock": "cache" in observed.effects,
        "its own lock": "lock" in observed.effects or observed.advisory_locks,
        "another connection": len(can_join) > 1 or not all(can_join),
        "its own transaction control": "transaction_control" in observed.effects,
        "a coroutine under Django": "coroutine" in observed.effects and observed.uses_django,
        "errors that it catches": observed.swallowed_errors or observed.logged_errors,
        "raising Ignore (it would roll back)": observed.ignored,
        "its pool (gevent needs atomic=False, and eventlet runs no job)": set(observed.pools) - _POOLS,
    }
    return [name for name, is_seen in seen.items() if is_seen]
