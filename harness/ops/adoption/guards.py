"""List the transactions that a second run of a task would repeat, and suggest `once()` where it is sure to fit."""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import count

from harness.ops.adoption.profile import MAX_NAMES, Profile, Trait
from harness.ops.adoption.sites import Site
from harness.ops.adoption.source import Hint

#: Running these again changes nothing. UPSERT stands for `get_or_create()`, and ON CONFLICT without an increment.
_IDEMPOTENT = {"DELETE", "TRUNCATE", "REFRESH", "UPSERT"}
_PLACE_BY_HAND = (
    "If a repeat does harm, call once() inside the transaction that writes, and put only its writes behind it. "
    "Give it a name that is the same on every run and differs for each item."
)


@dataclass(frozen=True, slots=True)
class Repeatable:
    """A transaction that a rerun or a replay would repeat, and how to guard it with `once()`.

    Attributes:
        call: The call of `once()` that `advice` describes, or None if it advises none.
    """

    location: str
    statements: list[str]
    advice: str
    call: str | None = None


@dataclass(frozen=True, slots=True)
class TaskFacts:
    """The facts about a task that decide, together with its observed runs, whether `once()` is safe in it.

    Attributes:
        start: The location of the task's function.
        source: Its source, which may already call `once()`.
        alias: The Django connection that `once()` uses by default, if any.
        database: The label of the harness's database, if it is known.
        retries: Whether the task retries.
        changes_arguments: Whether a retry may have other arguments. It would still share the first attempt's fences.
        has_delicate_helper: Whether a function that it calls may behave differently inside another transaction.
    """

    start: str = ""
    source: str = ""
    alias: str = ""
    database: str | None = None
    retries: bool = False
    changes_arguments: bool = False
    has_delicate_helper: bool = False


def list_repeatable(observed: Profile, hints: list[Hint], task: TaskFacts) -> list[Repeatable]:
    """Return the transactions that a second run would repeat, or all of them if one run commits several."""
    if not observed.transactions:
        advice = "No observed run of the current code made this write. Once one has, ask again."
        return [Repeatable(hint.location, [hint.code], advice) for hint in hints if hint.kind == "write"]
    sites = {path: Site.load(observed.sites.get(path, [])) for path in observed.transactions}
    found: list[Repeatable] = []
    guarded = sum(map(is_guarded, observed.transactions.values()))
    names = (f'"step-{number}"' for number in count(guarded + 1) if f"step-{number}" not in task.source)
    for path, site in sites.items():
        line = site.at or path
        traits = set(observed.transactions[path])
        statements = sorted(tag for tag in traits if " " in tag)
        if observed.has_several_commits:
            how_often = " more than once" if Trait.repeated in traits else ""
            found.append(Repeatable(line, statements, f"Committed{how_often} at {path}."))
            continue
        verbs = {statement.partition(" ")[0] for statement in statements} - _IDEMPOTENT
        if not verbs or is_guarded(traits):
            continue
        is_busy = line in observed.busy_lines or len(observed.busy_lines) >= MAX_NAMES  # a full list may omit it
        is_shared = sum(other.at == line for other in sites.values()) > 1
        if obstacle := _find_obstacle(path, site, task, is_busy=is_busy or is_shared):
            found.append(Repeatable(line, statements, f"{obstacle} {_PLACE_BY_HAND}"))
            continue
        advice, call = _advise(site, traits, next(names), task.alias)
        if verbs == {"UPDATE"} and Trait.increment not in traits:
            advice += " Leave it out if it only sets a status, or the same values again."
        if task.retries and observed.failures_after_commit:
            advice += " Leave it out if each retry should write."
        found.append(Repeatable(task.start if Trait.zope in traits else line, statements, advice, call))
    return found


def is_guarded(tags: Iterable[str]) -> bool:
    """Return whether an observed transaction has called `once()`."""
    return any(tag.endswith(".once_fences") for tag in tags)


def _find_obstacle(path: str, site: Site, task: TaskFacts, *, is_busy: bool) -> str:
    """Return why one `once()` with a constant name might be wrong at a line, or an empty string."""
    if site.loop:
        return "One run can commit this more than once."
    if task.changes_arguments:
        return "A retry may have other arguments, and once() would skip this on every retry."
    if is_busy:
        return "This line also has effects outside the transaction, which once() would skip."
    if not site.guard:
        return "The observed runs do not show that one call of once() fits at this line."
    if task.database not in (None, site.database) and not site.database.startswith("django:"):
        return f"It writes to {site.database}, which may not have the harness's tables."
    if " via " in path and not site.is_open and task.has_delicate_helper:
        return "A function that it calls may behave differently inside the transaction that once() needs."
    return ""


def _advise(site: Site, traits: set[str], name: str, alias: str) -> tuple[str, str]:
    """Return the advice for a line, and its call of `once()`."""
    used = site.database.removeprefix("django:")
    if is_django := used != site.database:
        call = f"harness.once({name})" if used == alias else f'harness.once(connections["{used}"], {name})'
    else:
        call = f"{'await ' * (Trait.awaited in traits)}harness.once({site.guard}, {name})"
    if Trait.zope in traits:
        return f"The transaction manager commits it. Return before the first write unless {call}.", call
    if Trait.autocommit not in traits and (site.is_open or not is_django):
        what = "the transaction's writes, but nothing that follows a commit,"
    elif is_django:
        what = f"this statement in transaction.atomic({'' if used == 'default' else repr(used)}),"
    else:
        what = "this statement in a transaction,"
    return (
        f"Put {what} behind `if {call}:`. A rerun skips that block, so read back any value that later code needs.",
        call,
    )
