"""Combine a tracked task's profile and source into advice on promoting it to a job.

One transaction changes what a task does, so it is recommended only on evidence. `atomic=False` keeps its commits, and
is the answer whenever there is doubt.
"""

import re
from dataclasses import dataclass
from typing import Any, Literal

from celery import Task

from harness.features.tracking.concerns import BLOCKERS, IRREVERSIBLE, LONG_RUN, REAL_COMMITS, UNSEEN
from harness.features.tracking.definition import TaskDefinition
from harness.features.tracking.guards import Repeatable, list_repeatable
from harness.features.tracking.profile import MAX_NAMES, Profile, Trait
from harness.features.tracking.sites import Site
from harness.features.tracking.source import Hint, find_function, find_hints, get_version, locate

#: A run with more commits than this is taken for a loop.
_MAX_COMMITS = 5
#: The statements and calls that add a row each time. `bulk_create()` often ignores conflicts, so it must be observed.
_ADDS_ROWS = re.compile(r"^INSERT\b|\.(create|add|add_all|insert)\(\)$", re.IGNORECASE)
#: A lock on the memory of one process or the files of one host. No job option replaces it, since those span all hosts.
_LOCAL_LOCK = re.compile(r"^((threading|asyncio)\.)?R?Lock\(|mutex|\b(flock|lockf)\(|(?i:file_?lock|lock_?file)")
_GAINS = ("writes_twice", "one_transaction", "own_lock", "own_limiter")
Level = Literal["job", "non_atomic", "tracked"]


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
        gains: What an edit would gain. Without any, the task can stay tracked.
        external_reason: Why `options` has `effects="external"`, or an empty string.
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


def build_report(task: Any, profile: Profile | None, alias: str | None = "default") -> TaskReport:
    """Return the advice for a task.

    Args:
        task: A tracked task.
        profile: None if no run was observed.
        alias: The Django connection that a job's transaction would use, if the harness has one.
    """
    definition = TaskDefinition(task)
    observed = profile or Profile()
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
    places = {hint.kind: f" at {hint.location}" for hint in reversed(hints) if not _is_local_lock(hint)}
    places |= {"lock": places.get("lock", "")} if observed.advisory_locks else {}
    # The only locks among the observed effects are file locks.
    places |= {kind: f" at {found[0]}" for kind, found in observed.effects.items() if kind != "lock"}
    external_reason = _find_external_reason(task, kinds, places) if level == "non_atomic" else ""
    options = {} if level == "tracked" else _choose_options(definition, kinds, level, is_external=bool(external_reason))
    location = locate(function, function.__code__.co_firstlineno) if function else None
    repeats = list_repeatable(observed, hints, location or "", alias or "", retries="retry" in kinds)
    tags = {tag for tags in observed.transactions.values() for tag in tags}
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
        once=repeats if level == "non_atomic" else [],
        gains={}
        if level == "tracked" or task.name.startswith("celery.")
        else _find_gains(task, level, kinds, places, tags, repeats),
        external_reason=external_reason,
    )


def _is_local_lock(hint: Hint) -> bool:
    return hint.kind == "lock" and _LOCAL_LOCK.search(hint.code) is not None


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
    reasons = [text + places.get(kind, "") for kind, text in (IRREVERSIBLE | UNSEEN).items() if kind in kinds]
    return f"{reasons[0]}." if reasons and not task.acks_late else ""


def _find_gains(
    task: Any, level: Level, kinds: set[str], places: dict[str, str], tags: set[str], repeats: list[Repeatable]
) -> dict[str, str]:
    """Return what an edit would gain, most valuable first."""
    gains = {}
    statements = [statement for each in repeats for statement in each.statements]
    increments = Trait.increment in tags or "increment" in kinds
    harmful = [it for it in statements if _ADDS_ROWS.search(it) or (increments and it.startswith("UPDATE"))]
    if harmful and ("retry" in kinds or task.acks_late):
        why = "It retries" if "retry" in kinds else "It acknowledges late"
        gains["writes_twice"] = f"{why}, so it can write twice today: {', '.join(list(dict.fromkeys(harmful))[:3])}."
    if level == "job":
        gains["one_transaction"] = "It suits one transaction: its writes commit together, once, even after a crash."
    if "lock" in places:
        gains["own_lock"] = f"It has a lock of its own{places['lock']}, which a job option can replace."
    if "limiter" in places or task.rate_limit:
        own = f"own limiter{places['limiter']}" if "limiter" in places else "rate_limit, which applies to each worker"
        gains["own_limiter"] = f"limits= can replace its {own}."
    return gains


def rank(reports: list[TaskReport]) -> list[TaskReport]:
    """Return the reports of the tasks that are worth an edit, by their gains and then by their number of runs."""

    def get_order(report: TaskReport) -> tuple[object, ...]:
        return *(gain not in report.gains for gain in _GAINS), -(report.observed or Profile()).runs

    return sorted((report for report in reports if report.gains), key=get_order)
