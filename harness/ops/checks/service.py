"""Checks of a service's name, fence retention, maintenance, result backend and alerts."""

import difflib
import math
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from celery.app.defaults import SETTING_KEYS

from harness.core.conf import project_keys
from harness.core.text import bounded
from harness.failures.frames import is_application_file
from harness.ops.alerts.expected import EXPECTED, get_declared_errors
from harness.ops.checks.facts import Facts
from harness.ops.checks.finding import NOTE, AtStartup, Diagnosis, Observation, Severity, check

_FAMILIES = ("task_", "worker_", "broker_", "result_", "beat_", "accept_", "event_", "control_")


@check(
    "unknown or invalid `harness_…` settings",
    Diagnosis(Severity.broken, means="Workers and commands cannot start.", do="Correct them. No other check was run."),
)
def settings(facts: Facts) -> Iterator[Observation]:
    """Do nothing: invalid settings are reported before any facts are read."""
    yield from ()


@check(
    "misspelt Celery settings",
    Diagnosis(
        Severity.warning,
        means="Celery ignores unknown settings.",
        do="Correct the name, or remove the line.",
    ),
)
def celery_settings(facts: Facts) -> Iterator[Observation]:
    for name, written in sorted(project_keys(facts.conf).items()):
        if not name.startswith(_FAMILIES) or name in SETTING_KEYS or callable(facts.conf.get(written)):
            continue
        # Projects may add their own keys, so only near misses are reported.
        if close := difflib.get_close_matches(name, SETTING_KEYS, n=1, cutoff=0.85):
            yield f"Celery has no setting {written}. Did you mean {close[0]}?"


@check(
    "`harness_service`, the app's name",
    Diagnosis(
        Severity.warning,
        means="The service name scopes rows. Two apps without a name would send, replay and prune each other's jobs.",
        do='Name the app, Celery("billing"), or set harness_service.',
    ),
)
def service(facts: Facts) -> Iterator[Observation]:
    if "service" in facts.harness.overrides or "harness_service" in project_keys(facts.conf):
        return
    if facts.settings.service in ("default", "celery", "tasks", "__main__"):
        yield f"The service is called {facts.settings.service!r}."


@check(
    "`harness_processed_ttl`, `remember=`, `harness_policies`, `policy=`",
    Diagnosis(
        Severity.broken,
        means="The fence of a job could be pruned before its last delivery. The job would run again.",
        do="Raise harness_processed_ttl, or remember= if the job sets it, or shorten the retry policy.",
    ),
)
def fence_ttl(facts: Facts) -> Iterator[Observation]:
    settings = facts.settings
    default_ttl = settings.processed_ttl
    jobs = list(facts.jobs())
    policies = [(f"job {task.name}", task.spec.policy, task.spec.remember) for task in jobs]
    # Any job may use the queue, so the shortest retention applies.
    shortest = min((task.spec.remember for task in jobs), default=0.0)
    policies += [(f"queue {name}", policy, max(shortest, default_ttl)) for name, policy in settings.policies.items()]
    for owner, policy, remember in policies:
        window = policy.longest_window()
        kept = remember or default_ttl
        if kept == math.inf or (window is not None and kept > window + settings.window_margin):
            continue
        span = "are unbounded" if window is None else f"can last {timedelta(seconds=round(window))}"
        name = f"harness_processed_ttl = {kept:g} s" if kept == default_ttl else f"remember={kept:g}"
        yield (
            f"The retries of {owner} {span}. The fence is kept for {timedelta(seconds=kept)} ({name}), and must "
            f"outlast them by {timedelta(seconds=settings.window_margin)}."
        )


@check(
    "`harness_prune_every`, `harness_replay_every`, `can_replay=`",
    Diagnosis(
        Severity.warning,
        means="Fences are never pruned, so their table grows by one row per job.",
        do="Remove the setting, or run `celery -A yourapp harness prune` from a timer of your own.",
    ),
    REPLAY := Diagnosis(
        Severity.warning,
        means="Dead letters are not replayed automatically.",
        do="Remove the setting, or run `celery -A yourapp harness replay-sweep` from a timer of your own.",
    ),
)
def beat_tasks(facts: Facts) -> Iterator[Observation]:
    if facts.settings.prune_every is None:
        yield "harness_prune_every is None."
    replayable = [task.name for task in facts.jobs() if task.can_replay is not None]
    if facts.settings.replay_every is None and replayable:
        yield REPLAY, f"harness_replay_every is None, but these jobs define can_replay: {', '.join(replayable)}."


@check(
    "active pauses",
    PAUSED := Diagnosis(
        Severity.warning,
        means="Paused jobs wait in the inbox, or in the broker for a paused queue. They use no attempts.",
        do="To end the pause: celery -A yourapp harness resume WHAT",
    ),
    start=AtStartup.skipped,
    part="database",
)
def paused(facts: Facts) -> Iterator[Observation]:
    for pause in facts.server.pauses:
        yield PAUSED.substitute("WHAT", f"{pause.what}:{pause.name}"), f"{pause}."


#: Matches `group` too, because a group followed by another step is a chord.
_MAKES_CHORD = re.compile(r"\bchord\(|(?<![.\w])group\(|\b(celery|canvas)\.group\(")


def _has_chords() -> bool:
    """Return whether any loaded project module appears to build a chord."""
    for module in list(sys.modules.values()):
        file = str(getattr(module, "__file__", None) or "")
        if file.endswith(".py") and is_application_file(file):
            with suppress(OSError):
                text = Path(file).read_text(encoding="utf-8", errors="replace")
                # The substring test is much faster, and rules out most modules.
                if ("chord(" in text or "group(" in text) and _MAKES_CHORD.search(text):
                    return True
    return False


@check(
    "`result_backend`",
    Diagnosis(
        Severity.warning,
        means="Chords are counted only in the result backend. If it loses the count, the body never runs and there "
        "is no dead letter. A dead header job fails its chord, and replaying it does not start the body.",
        do="Keep the backend's data as safe as the broker's, and watch the dead letters of header jobs.",
    ),
    start=AtStartup.skipped,
)
def chord_backend(facts: Facts) -> Iterator[Observation]:
    if not _has_chords():
        return
    backend = facts.harness.app.backend
    kind = type(backend).__name__
    if kind in ("RedisBackend", "SentinelBackend"):
        yield "The result backend is Redis. It counts each job of a chord once, by its ID."
    elif getattr(backend, "implements_incr", False):
        yield f"The result backend {kind} counts a chord's job twice if it is delivered twice."
    elif kind == "DisabledBackend":
        yield NOTE, "There is no result backend, so chords are unavailable."


@check(
    "`harness_alerts`, undelivered notifications",
    UNDELIVERED := Diagnosis(
        Severity.warning,
        means="Alerts are not reaching this channel. They are kept and retried every few minutes.",
        do="Fix the channel and test it: `celery -A yourapp harness alerts test CHANNEL`. Then send the backlog: "
        "celery -A yourapp harness alerts retry",
    ),
    MISSING := Diagnosis(
        Severity.warning,
        means="This process cannot send alerts to the channel.",
        do="Set the variable for workers, and wherever the `watch` command runs.",
    ),
    part="database",
    start=AtStartup.skipped,
)
def alerts(facts: Facts) -> Iterator[Observation]:
    for channel in facts.settings.alerts:
        named = (*channel.secrets, channel.token, channel.url)
        if missing := [name[1:] for name in named if name.startswith("$") and not os.environ.get(name[1:])]:
            yield MISSING, f"The channel {channel.label} needs {', '.join(missing)} in the environment."
    declared = get_declared_errors(facts.harness).keys() & facts.harness.jobs().keys()
    if facts.settings.alerts and declared and EXPECTED not in facts.settings.alert_severity:
        yield (
            NOTE,
            f"The errors in `throws` of {bounded(', '.join(sorted(declared)), 200)} raise alerts. To keep only their "
            f'dead letters, set harness_alert_severity = {{"{EXPECTED}": "off"}}.',
        )
    for label, messages, error in facts.server.undelivered_alerts:
        yield (
            UNDELIVERED.substitute("CHANNEL", label),
            f"{messages} messages to {label} could not be delivered: {error}",
        )


@check(
    "the application's Alembic `env.py`",
    Diagnosis(
        Severity.warning,
        means="Autogenerate would write a migration that drops the harness's tables.",
        do="Pass include_name=exclude_harness_tables(), from harness.contrib.alembic, to context.configure().",
    ),
    start=AtStartup.skipped,
)
def alembic_autogenerate(facts: Facts) -> Iterator[Observation]:
    for path in sorted(path for depth in (1, 2, 3) for path in Path().glob("*/" * depth + "env.py")):
        with suppress(OSError):
            source = re.sub(r"#.*", "", path.read_text(errors="replace"))
            if problem := _find_missing_filter(source, facts.settings.schema_name):
                yield f"{path} {problem}."


def _find_missing_filter(source: str, schema: str) -> str | None:
    """Return why an `env.py` appears to compare the harness's tables, or None."""
    if "exclude_harness_tables(" in source:
        is_named = schema == "core" or re.search(r"exclude_harness_tables\(.*?\bschema\s*=", source, re.DOTALL)
        return None if is_named else f"does not pass schema={schema!r} to exclude_harness_tables()"
    # A filter of the application's own helps only if it looks at the schema, or keeps the tables that it does not know.
    if re.search(r"include_(name|object)", source) and re.search(
        r"""\.schema\b|["']schema|compare_to is None""", source
    ):
        return None
    if re.search(r"include_schemas\W+True", source):
        return "sets include_schemas=True without a filter for the harness's tables"
    return "compares the schema public without a filter" if schema == "public" and "target_metadata" in source else None
