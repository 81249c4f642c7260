"""Combine a tracked task's profile and source into advice on promoting it to a job.

One transaction changes what a task does, so it is recommended only on evidence. `atomic=False` keeps its commits, and
is the answer whenever there is doubt.
"""

from dataclasses import dataclass
from typing import Any, Literal

from celery import Task

from harness.features.tracking.concerns import BLOCKERS, IRREVERSIBLE, LONG_RUN, REAL_COMMITS, UNSEEN
from harness.features.tracking.definition import TaskDefinition
from harness.features.tracking.profile import MAX_NAMES, Profile, Trait
from harness.features.tracking.source import Hint, find_function, find_hints, get_version, locate

#: A run with more commits than this is taken for a loop.
_MAX_COMMITS = 5
#: Running these again changes nothing. UPSERT stands for INSERT ... ON CONFLICT DO NOTHING.
_IDEMPOTENT = {"DELETE", "TRUNCATE", "REFRESH", "UPSERT"}
Level = Literal["job", "non_atomic", "tracked"]


@dataclass(frozen=True, slots=True)
class Repeatable:
    """A transaction that a rerun or a replay would repeat, and how to guard it with `once()`."""

    location: str
    statements: list[str]
    advice: str


@dataclass(frozen=True, slots=True)
class TaskReport:
    """The advice for one tracked task.

    Attributes:
        status: `review` if there are concerns. Otherwise `ready` for one transaction, or `unobserved` before the first
            run, or `no_writes`.
        concerns: For each finding, why it rules out one transaction or what to do about it.
        change: The lines of a diff that makes the task a job. Empty if it should stay tracked.
        level: `job` for one transaction, `non_atomic` for `atomic=False`, or `tracked`.
        options: The options that `change` adds, as source code.
        once: The transactions that need `once()` in a `non_atomic` job.
    """

    task: str
    location: str | None
    status: Literal["ready", "review", "no_writes", "unobserved"]
    observed: Profile | None
    source: list[Hint]
    concerns: dict[str, str]
    change: list[str]
    level: Level
    options: dict[str, str]
    once: list[Repeatable]


def build_report(task: Any, profile: Profile | None, alias: str | None = "default") -> TaskReport:
    """Return the advice for a task.

    Args:
        task: A tracked task.
        profile: None if no run was observed.
        alias: The Django connection that a job's transaction would use, if the harness has one.
    """
    definition, observed = TaskDefinition(task), profile or Profile()
    function = definition.function
    writers = filter(None, map(find_function, observed.functions))
    hints = find_hints(function, list(definition.list_wrappers()), writers) if function else []
    is_current = bool(function) and observed.version.partition(":")[0] == get_version(function).partition(":")[0]
    details = definition.find_blockers()
    kinds = {hint.kind for hint in hints} | observed.effects.keys() | details.keys()
    kinds |= _find_indications(definition, observed, kinds, alias or "default")
    if not is_current:
        kinds.add("unobserved")
    has_evidence = is_current and observed.writing_runs > 0
    if profile and not kinds.isdisjoint(("write", "commit")) and not has_evidence:
        kinds.add("no_evidence")
    texts = BLOCKERS | REAL_COMMITS
    if has_evidence and alias is None and kinds.isdisjoint(texts):
        kinds.add("no_database")
    concerns = {kind: f"{text} {details.get(kind, '')}".strip() for kind, text in texts.items() if kind in kinds}
    level: Level = "tracked" if kinds & BLOCKERS.keys() else "job" if has_evidence and not concerns else "non_atomic"
    options = {} if level == "tracked" else _choose_options(definition, kinds, level)
    location = locate(function, function.__code__.co_firstlineno) if function else None
    return TaskReport(
        task=task.name,
        location=location,
        status="review" if concerns else "unobserved" if profile is None else "ready" if has_evidence else "no_writes",
        observed=profile,
        source=hints,
        concerns=concerns,
        change=definition.build_change(options) if options else [],
        level=level,
        options=options,
        once=_list_repeatable(observed, hints, location, "retry" in kinds) if level == "non_atomic" else [],
    )


def _find_indications(definition: TaskDefinition, observed: Profile, kinds: set[str], alias: str) -> set[str]:
    django = {name for name in observed.databases if name.startswith("django:")}
    traits = {tag for tags in observed.transactions.values() for tag in tags}
    indications = {
        "write": observed.commits,
        "commit": observed.commits and not django,
        "send": observed.sends,
        "lock": observed.advisory_locks,
        "write_in_loop": observed.max_commits > _MAX_COMMITS or Trait.repeated in traits,
        "write_then_raise": observed.failures_after_commit,
        "swallowed_error": observed.swallowed_errors,
        "other_connection": len(observed.databases) > 1 or django - {f"django:{alias}"},
        "long": observed.max_seconds > LONG_RUN,
        "retry": observed.retries or getattr(definition.task, "autoretry_for", None),
        "ignore": observed.ignored,
        "expires": observed.expiring or definition.expires(),
        "at_most_once": definition.is_at_most_once(),
        "other_app": (observed.sends or "send" in kinds) and definition.uses_other_app(),
        "deep": len(observed.functions) >= MAX_NAMES,
        "no_source": definition.tree is None,
    }
    return {kind for kind, present in indications.items() if present}


def _choose_options(definition: TaskDefinition, kinds: set[str], level: Level) -> dict[str, str]:
    """Return the options under which a job runs, retries and expires when the plain task would."""
    task, options = definition.task, {}
    if level == "non_atomic":
        options["atomic"] = "False"
        may_do_harm = not kinds.isdisjoint(IRREVERSIBLE + UNSEEN)
        if "at_most_once" in kinds or (may_do_harm and not task.acks_late):
            options["effects"] = '"external"'
    options["retry"] = "()"  # self.retry() and autoretry_for still apply
    if "retry" in kinds and task.max_retries == Task.max_retries:
        options["max_retries"] = str(task.max_retries)  # or the job's policy would set the limit
    if "expires" in kinds:
        options["on_expired"] = '"drop"'
    if definition.has_type_hints():
        options["validate"] = "False"  # Celery has never enforced them
    return options


def _list_repeatable(observed: Profile, hints: list[Hint], start: str | None, retries: bool) -> list[Repeatable]:
    if not observed.transactions:
        advice = "Not observed. Guard it if a second run would write again."
        return [Repeatable(hint.location, [hint.code], advice) for hint in hints if hint.kind == "write"]
    found: list[Repeatable] = []
    for location, tags in observed.transactions.items():
        statements = [tag for tag in tags if " " in tag]
        verbs = {statement.partition(" ")[0] for statement in statements} - _IDEMPOTENT
        if verbs and not any(statement.endswith(".once_fences") for statement in statements):
            advice = _advise_once(observed, set(tags), verbs, f"step-{len(found) + 1}")
            if retries and observed.failures_after_commit:
                advice += " If each retry should write, add self.request.retries to the name."
            found.append(Repeatable(start if start and Trait.zope in tags else location, statements, advice))
    return found


def _advise_once(observed: Profile, traits: set[str], verbs: set[str], step: str) -> str:
    is_django = all(name.startswith("django:") for name in observed.databases)
    name = f'f"{step}:{{item}}"' if Trait.repeated in traits else f'"{step}"'
    call = (
        f"{'await ' * (Trait.awaited in traits and not is_django)}harness.once({'session, ' * (not is_django)}{name})"
    )
    if Trait.zope in traits:
        advice = f"The transaction manager commits it. Return before the first write unless {call}."
    elif Trait.autocommit in traits:
        advice = f"Put it in {'transaction.atomic()' if is_django else 'a transaction'}, behind `if {call}:`."
    else:
        advice = f"Put the transaction's writes behind `if {call}:`."
    return f"{advice} Not needed if it sets the same values again." if verbs == {"UPDATE"} else advice
