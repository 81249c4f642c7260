"""Combine a tracked task's profile and source into advice on promoting it to a job.

One transaction changes what a task does, so it is recommended only on evidence. `atomic=False` keeps its commits, and
is the answer in case of doubt, unless one run has made several: nothing shows what a second run would make of those.
If only its commits or its `except` clauses cause the doubt, one transaction is still the first choice.
"""

import ast
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from celery import Task

from harness.core.text import pluralize
from harness.ops.adoption.choices import Choice, build_atomic_choice, list_choices
from harness.ops.adoption.concerns import (
    BLOCKERS,
    CALL_CAN_REPEAT,
    CALLS,
    CAN_DEFER,
    DIRECT_CALLS,
    GIVES_UP,
    IRREVERSIBLE,
    LOGS_AND_RETURNS,
    LONG_RUN,
    MUST_RAISE,
    NOT_IMPORTED,
    OTHER_ENGINE,
    REAL_COMMITS,
    SECOND_COMMIT,
    SEES_EARLIER_COMMITS,
    SEVERAL_COMMITS,
    STALE_LOCK,
    SWALLOWS,
    SWEEP,
    UNSEEN,
)
from harness.ops.adoption.deferral import Deferral, plan_deferral
from harness.ops.adoption.definition import TaskDefinition
from harness.ops.adoption.guards import Repeatable, TaskFacts, is_guarded, list_repeatable
from harness.ops.adoption.profile import MAX_NAMES, Profile, Trait
from harness.ops.adoption.rehearsal import build_rehearsal
from harness.ops.adoption.sites import Site
from harness.ops.adoption.source import LOOPS, Hint, find_function, find_hints, find_own_hints, get_version, locate

#: A run with more commits than this is taken for a loop.
_MAX_COMMITS = 5
#: The SQL and calls that add a row. `bulk_create()` often ignores conflicts, so it must be observed.
_ADDS_ROWS = re.compile(r"^INSERT\b|\.objects\.create\(\)$|(session|db)\.add(_all)?\(\)$", re.IGNORECASE)
#: A lock on the memory of one process or the files of one host. No job option replaces it, since those span all hosts.
_LOCAL_LOCK = re.compile(r"^((threading|asyncio)\.)?R?Lock\(|mutex|\b(flock|lockf)\(|(?i:file_?lock|lock_?file)")
#: In a function, these change their meaning if its caller wraps it in a transaction.
_DELICATE = {"swallowed_error", "write_then_raise", "transaction_control", "set_local", *IRREVERSIBLE}
#: The reasons to edit a task, best first. `writes` stands for any observed write, and the others are gains.
_REASONS = ("lost_runs", "gives_up", "writes_twice", "one_transaction", "writes", "own_lock", "own_limiter")
_WRITES = "It was seen to write. A second message with the same task ID runs it again, and a kill can leave it undone."
Level = Literal["job", "non_atomic", "tracked"]


@dataclass(frozen=True, slots=True)
class TaskReport:
    """The advice for one tracked task.

    `choices` has the changes to choose from. `level`, `options`, `change` and `once` describe the most cautious change
    that needs only a new decorator.

    Attributes:
        status: `review` if there are concerns. Otherwise `ready` for one transaction, or `unobserved` before the first
            run, or `no_writes`.
        concerns: For each finding, why it rules out one transaction or what to do about it.
        change: The lines of a diff that makes the task a job. Empty if it should stay tracked.
        level: `job` for one transaction, `non_atomic` for `atomic=False`, or `tracked`.
        options: The options that `change` adds, as source code.
        once: The transactions that need `once()` in a `non_atomic` job, or all of them if one run commits several.
        gains: What an edit would gain. Without any, a task that was not seen to write can stay tracked.
        external_reason: Why `options` has `effects="external"`, or an empty string.
        warnings: What can still happen twice, or be lost, after the change.
        rehearsal: The lines of a test that puts the task through every fault.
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
    gains: dict[str, str]
    external_reason: str
    warnings: list[str] = field(default_factory=list)
    choices: list[Choice] = field(default_factory=list)
    rehearsal: list[str] = field(default_factory=list)

    @property
    def reasons(self) -> dict[str, str]:
        """Why the task is ranked, best first: its gains, and that it was seen to write."""
        has_written = self.observed is not None and self.observed.commits > 0 and not self.task.startswith("celery.")
        found = self.gains | ({"writes": _WRITES} if has_written else {})
        return {name: found[name] for name in _REASONS if name in found}

    @property
    def is_offered_one_transaction(self) -> bool:
        """Whether one transaction is among the choices. It is then the first."""
        return any(choice.name == "one_transaction" for choice in self.choices)


@dataclass(frozen=True, slots=True)
class TaskUsage:
    """Facts about a task that are in neither its profile nor its source.

    Attributes:
        crashes: The number of its dead letters whose reason is `crashed`. A killed run leaves no observation.
        is_periodic: Whether a beat entry sends it.
    """

    crashes: int = 0
    is_periodic: bool = False


def build_report(
    task: Any,
    profile: Profile | None,
    alias: str | None = "default",
    database: str | None = None,
    usage: TaskUsage | None = None,
) -> TaskReport:
    """Return the advice for a task.

    Args:
        task: A tracked task.
        profile: None if no run was observed.
        alias: The Django connection that a job's transaction would use, if the harness has one.
        database: The label of the harness's database, if it is known.
        usage: None if nothing else is known.
    """
    usage = usage or TaskUsage()
    definition = TaskDefinition(task)
    observed = profile or Profile()
    function = definition.function
    writers = filter(None, map(find_function, observed.functions))
    hints = find_hints(function, list(definition.list_wrappers()), writers) if function else []
    is_current = bool(function) and observed.is_of_code(get_version(function))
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
    is_ranked = level != "tracked" and not task.name.startswith("celery.")
    if observed.has_several_commits and level != "job":
        level = "tracked"
        concerns = {"several_commits": _describe_several_commits(observed, alias)} | concerns
    places = {hint.kind: f" at {hint.location}" for hint in reversed(hints)}
    places |= _locate_effects(observed)
    external_reason = _find_external_reason(task, kinds, places) if level == "non_atomic" else ""
    options = {} if level == "tracked" else _choose_options(definition, kinds, level, is_external=bool(external_reason))
    location = locate(function, function.__code__.co_firstlineno) if function else None
    if observed.version not in ("", get_version(function)):  # its lines belong to other code
        observed = replace(observed, transactions={})
    own = find_own_hints(function) if function else ()
    facts = TaskFacts(
        start=location or "",
        source=ast.unparse(definition.tree) if definition.tree else "",
        alias=alias or "",
        database=database,
        retries="retry" in kinds,
        changes_arguments="retry_arguments" in kinds,
        has_delicate_helper=bool(observed.advisory_locks or _DELICATE & _list_kinds_in_helpers(definition, hints)),
    )
    choices = list_choices(definition, options) if options else []
    warnings = []
    deferral = plan_deferral(definition, observed, hints, concerns) if has_evidence and level != "job" else None
    if deferral is not None:
        if offer := _offer_one_transaction(definition, observed, kinds, deferral, alias):
            choices = [offer] if deferral.is_equivalent else [offer, *choices]
        elif alias is None and observed.engines and deferral.is_equivalent:
            warnings.append(OTHER_ENGINE)
        if deferral.edits and (offer or deferral.is_equivalent):
            warnings.append(DIRECT_CALLS.format(name=task.__name__))
    offered = {choice.name for choice in choices}
    swallowing = deferral.swallowing if deferral else []
    if "one_transaction" in offered:
        warnings += _warn_of_swallowing(swallowing, observed)
    elif observed.has_several_commits:
        warnings.append(SEES_EARLIER_COMMITS)
    if offered - {"one_transaction"}:
        warnings += _warn_of_second_commit(hints)
    warnings += _warn_of_call(kinds, places) + _warn_of_lock(hints)
    gains = {"lost_runs": f"It has left {pluralize(usage.crashes, 'crashed dead letter')}."} if usage.crashes else {}
    if giving_up := [GIVES_UP.format(location=hint.location) for hint in hints if hint.kind == "gives_up"]:
        gains["gives_up"] = "It can give up after its retries without leaving a dead letter."
    gains |= _find_gains(task, "job" if "one_transaction" in offered else level, observed, own)
    if "one_transaction" in gains and swallowing:
        gains["one_transaction"] += f" First make the except at {' and at '.join(swallowing)} raise unexpected errors."
    has_loop = "write_in_loop" in kinds or any(isinstance(it, LOOPS) for it in ast.walk(definition.tree or ast.Pass()))
    is_sweep = usage.is_periodic and has_loop and not kinds.isdisjoint(("write", "commit", "send", *CALLS))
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
        once=list_repeatable(observed, hints, facts) if level == "non_atomic" or observed.has_several_commits else [],
        gains=gains if is_ranked else {},
        external_reason=external_reason,
        warnings=warnings + giving_up + ([SWEEP] if is_sweep else []),
        choices=choices,
        rehearsal=build_rehearsal(task.name, task, observed),
    )


def build_report_from_profile(
    name: str, profile: Profile, alias: str | None = "default", database: str | None = None
) -> TaskReport:
    """Return what was observed of a task that this process has not imported. A change would need its options."""
    retries = profile.retries > 0
    # Without its source, assume the worst of its retries and its helpers.
    facts = TaskFacts(
        alias=alias or "", database=database, retries=retries, changes_arguments=retries, has_delicate_helper=True
    )
    concerns = {"not_imported": NOT_IMPORTED}
    warnings = _warn_of_call(set(profile.effects), _locate_effects(profile))
    if profile.has_several_commits:
        concerns["several_commits"] = _describe_several_commits(profile, alias)
        warnings.insert(0, SEES_EARLIER_COMMITS)
    return TaskReport(
        task=name,
        location=None,
        status="review",
        observed=profile,
        source=[],
        concerns=concerns,
        change=[],
        level="tracked",
        options={},
        once=list_repeatable(profile, [], facts),
        gains=_find_gains(None, "tracked", profile, ()),
        external_reason="",
        warnings=warnings,
        rehearsal=build_rehearsal(name, None, profile),
    )


def _describe_several_commits(observed: Profile, alias: str | None) -> str:
    can_defer = not observed.uses_only_django and (alias is None or "sessions" in observed.engines)
    return f"{SEVERAL_COMMITS} {CAN_DEFER}" if can_defer else SEVERAL_COMMITS


def _offer_one_transaction(
    definition: TaskDefinition, observed: Profile, kinds: set[str], deferral: Deferral, alias: str | None
) -> Choice | None:
    """Return the change to one transaction, or None if the task's statements would not join it."""
    options = _choose_options(definition, kinds, "job", is_external=False)
    if observed.engines == ["sessions"]:
        options = {"defer_commits": "True"} | options
    elif not observed.uses_only_django or alias is None:
        return None
    raises = [
        f" # Make the except at {place} raise every error that you do not expect." for place in deferral.swallowing
    ]
    return build_atomic_choice(definition, options, [*deferral.edits, *raises])


def _list_kinds_in_helpers(definition: TaskDefinition, hints: list[Hint]) -> set[str]:
    """Return the kinds of the hints that lie outside the task's own function."""
    if definition.function is None or definition.tree is None:
        return set()
    lines = range(definition.function.__code__.co_firstlineno, (definition.tree.end_lineno or 0) + 1)
    own = {locate(definition.function, line) for line in lines}
    return {hint.kind for hint in hints if hint.location not in own}


def _find_indications(definition: TaskDefinition, observed: Profile, kinds: set[str], alias: str) -> set[str]:
    django = {name for name in observed.databases if name.startswith("django:")}
    traits = {tag for tags in observed.transactions.values() for tag in tags}
    is_in_loop = any(Site.load(facts).loop for facts in observed.sites.values())
    configured = str(definition.task.app.conf.worker_pool)
    pools = {*observed.pools, *(name for name in ("gevent", "eventlet") if name in configured)}
    indications = {
        "gevent": "gevent" in pools,
        "pool": pools - {"prefork", "solo", "thread", "gevent"},
        "write": observed.commits,
        "commit": observed.commits and not django,
        "send": observed.sends,
        "lock": observed.advisory_locks,
        "write_in_loop": observed.max_commits > _MAX_COMMITS or Trait.repeated in traits or is_in_loop,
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


def _choose_options(definition: TaskDefinition, kinds: set[str], level: Level, *, is_external: bool) -> dict[str, str]:
    """Return the options under which a job runs, retries and expires when the plain task would."""
    task = definition.task
    options = {}
    if level == "non_atomic":
        options["atomic"] = "False"
    if is_external:
        options["effects"] = '"external"'
    options["retry"] = "()"  # self.retry() and autoretry_for still apply
    if "retry" in kinds and task.max_retries == Task.max_retries:
        options["max_retries"] = str(task.max_retries)  # or the job's policy would set the limit
    if "expires" in kinds:
        options["on_expired"] = '"drop"'
    if definition.has_type_hints():
        options["validate"] = "False"  # Celery has never enforced them
    return options


def _find_external_reason(task: Any, kinds: set[str], places: dict[str, str]) -> str:
    """Return why a job must not run again after a crash, or ""."""
    if "at_most_once" in kinds:
        return "It sets acks_late=False."
    # Many applications set acks_late for every task, so it does not show that a call is safe to repeat.
    causes = (CALLS if task.acks_late else IRREVERSIBLE) | UNSEEN
    return next((f"{text}{places.get(kind, '')}." for kind, text in causes.items() if kind in kinds), "")


def _locate_effects(observed: Profile) -> dict[str, str]:
    return {kind: f" at {found[0]}" for kind, found in observed.effects.items()}


def _warn_of_call(kinds: set[str], places: dict[str, str]) -> list[str]:
    """Return the warning about a task's first call that cannot be undone."""
    return [f"{text}{places.get(kind, '')}. {CALL_CAN_REPEAT}" for kind, text in CALLS.items() if kind in kinds][:1]


def _warn_of_swallowing(locations: list[str], observed: Profile) -> list[str]:
    """Return the warning about the `except` clauses that must raise before one transaction is safe."""
    if not locations:
        return [LOGS_AND_RETURNS] if observed.logged_errors else []
    savepoint = "transaction.atomic()" if observed.uses_only_django else "session.begin_nested()"
    conditions = " ".join(MUST_RAISE.format(location=location) for location in locations)
    return [f"{conditions} {SWALLOWS.format(savepoint=savepoint)}"]


def _warn_of_second_commit(hints: Sequence[Hint]) -> list[str]:
    commits = list(dict.fromkeys(hint.location for hint in hints if hint.kind == "commit"))
    return [SECOND_COMMIT.format(locations=" and ".join(commits))] if len(commits) > 1 else []


def _warn_of_lock(hints: Sequence[Hint]) -> list[str]:
    """Return the warning about the first lock that may outlive its process, as local and advisory locks do not."""
    locks = [it for it in hints if it.kind == "lock" and not _LOCAL_LOCK.search(it.code) and "advisory" not in it.code]
    return [f"It takes a lock at {hint.location}. {STALE_LOCK}" for hint in locks[:1]]


def _find_gains(task: Any, level: Level, observed: Profile, own: Sequence[Hint]) -> dict[str, str]:
    """Return what an edit would gain, most valuable first. The evidence is `observed`, and the task's `own` hints."""
    first = {hint.kind: hint for hint in reversed(own) if not (hint.kind == "lock" and _LOCAL_LOCK.search(hint.code))}
    retries = observed.retries or "retry" in first or getattr(task, "autoretry_for", None)
    gains = {}
    if (retries or getattr(task, "acks_late", False)) and (writes := _describe_writes(observed, own)):
        why = "retries" if retries else "acknowledges late"
        gains["writes_twice"] = f"It {' and '.join(writes[:3])}, and may run twice because it {why}."
    if level == "job":
        gains["one_transaction"] = "It suits one transaction: its writes commit together, once, even after a crash."
    if lock := first.get("lock"):
        gains["own_lock"] = (
            f"It uses {lock.code} at {lock.location}. If that locks out other runs, lock= can replace it."
        )
    elif observed.advisory_locks:
        gains["own_lock"] = "It takes an advisory lock. If that locks out other runs, lock= can do so."
    if limiter := first.get("limiter"):
        gains["own_limiter"] = (
            f"It uses {limiter.code} at {limiter.location}. If that limits its rate, limits= can do so."
        )
    elif getattr(task, "rate_limit", None):
        gains["own_limiter"] = "limits= can replace its rate_limit, which applies to each worker."
    return gains


def _describe_writes(observed: Profile, own: Sequence[Hint]) -> list[str]:
    """Describe the inserts and increments outside `once()`. The task's own source counts until a run has written."""
    writes = []
    for tags in observed.transactions.values():
        if not is_guarded(tags):
            writes += [f"inserts into {tag.removeprefix('INSERT ')}" for tag in tags if tag.startswith("INSERT ")]
            writes += ["updates a column from its own value"] if Trait.increment in tags else []
    if not observed.transactions:
        writes = [f"has {it.code} at {it.location}" for it in own if it.kind == "write" and _ADDS_ROWS.search(it.code)]
    return list(dict.fromkeys(writes))


def rank(reports: list[TaskReport]) -> list[TaskReport]:
    """Return the reports of the tasks that are worth an edit, by their reasons and then by their number of runs.

    Those that have been seen to run come first.
    """

    def get_order(report: TaskReport) -> tuple[object, ...]:
        is_unseen = report.observed is None and "lost_runs" not in report.gains
        reasons = report.reasons
        return is_unseen, *(name not in reasons for name in _REASONS), -(report.observed or Profile()).runs

    return sorted((report for report in reports if report.reasons), key=get_order)
