"""The ways in which a job may differ from a plain task, besides writing once.

A fault is never a row of those tables.
"""

from dataclasses import dataclass

from tests.compat.differential.comparison import ASPECTS, STAGES, Difference

#: A default job, and one with `defer_commits=True`.
ATOMIC = ("bundled", "sessions")
EVERY_MODE = (*ATOMIC, "non_atomic")
AFTER_SUCCESS = ("duplicate after success",)
AFTER_FAILURE = ("duplicate after failure",)
#: The stages that follow a failed attempt.
AFTER_ERROR = ("retry", "failure", "rejection", "replay")
CELERY = "docs/reference/celery.md"
TRANSACTIONS = "docs/howto/transactions.md"


@dataclass(frozen=True)
class Refused:
    """The job writes nothing, and leaves a dead letter whose error contains `fix`."""

    behaviours: tuple[str, ...]
    fix: str
    modes: tuple[str, ...] = ATOMIC

    def covers(self, difference: Difference) -> bool:
        return self.fix in difference.error


@dataclass(frozen=True)
class Documented:
    """The job differs in these aspects and stages, as `sentence` in `page` says."""

    behaviours: tuple[str, ...]
    aspects: tuple[str, ...]
    stages: tuple[str, ...]
    page: str
    sentence: str
    modes: tuple[str, ...] = EVERY_MODE

    def covers(self, difference: Difference) -> bool:
        return difference.aspect in self.aspects and difference.stage in self.stages


@dataclass(frozen=True)
class Warned:
    """The job gets a warning of this kind, because it also has a documented difference. No other job may get one."""

    behaviours: tuple[str, ...]
    kind: str
    modes: tuple[str, ...] = ATOMIC

    def covers(self, difference: Difference) -> bool:
        return (difference.aspect, difference.job) == ("warnings", self.kind)


WARNED = (Warned(("marks_failure_and_raises", "has_failure_marked_by_call"), "failure write"),)

REFUSED = (
    Refused(
        (
            "commits_each_line",
            "commits_or_rolls_back",
            "commits_scoped_session",
            "deduplicates_with_cache_key",
            "deletes_upload_before_last_step",
            "disposes_of_engine_last",
            "gathers_sessions",
            "has_failure_marked_by_call",
            "marks_failure_and_raises",
            "pushes_second_context",
            "removes_session",
            "reports_progress_in_second_session",
            "rolls_back_and_marks_failure",
            "sends_after_commit",
            "shares_session_with_hooks",
            "takes_session_from_async_dependency",
            "takes_session_from_dependency",
            "writes_through_connection",
        ),
        "defer_commits=True turns a session's commits into savepoints",
        modes=("bundled",),
    ),
    Refused(("catches_integrity_error", "rolls_back_duplicate"), "wrap the statement in"),
    Refused(("creates_engine", "uses_session_from_before_start"), "Use the connection given as Harness"),
    Refused(
        ("leaves_commit_to_on_success", "has_errors_undone_by_decorator"),
        "call commit() to keep them or rollback() to drop them",
        modes=("sessions",),
    ),
    Refused(("writes_from_thread",), "wrote from another thread"),
    Refused(("uses_durable_block",), "Pass atomic=False", modes=("bundled",)),
    Refused(("reconnects",), "may not replace that with connect(). Remove the call"),
    Refused(("retries_with_remaining_lines",), "Enqueue a new job and return"),
    Refused(("ends_in_custom_state",), "To end it successfully, return", EVERY_MODE),
    Refused(("replaces_itself",), "enqueue the next job from the handler", EVERY_MODE),
)

DOCUMENTED = (
    Documented(
        ("returns_tuple", "returns_enum"),
        ("status",),
        AFTER_SUCCESS,
        CELERY,
        "A duplicate passes them that result, decoded from JSON.",
    ),
    Documented(
        ("keeps_status_in_receivers_for_all_tasks",),
        ("status",),
        AFTER_SUCCESS,
        CELERY,
        "result is not stored calls no hook and no `task_success` receiver",
    ),
    Documented(
        ("leaves_value_for_hook",),
        ("status",),
        AFTER_SUCCESS,
        CELERY,
        "its hooks do not see what the handler has left on `self.request`",
    ),
    Documented(
        ("keeps_status_in_receivers_for_all_tasks", "keeps_status_from_publishing", "holds_lock_from_sending"),
        ("status", "files"),
        AFTER_FAILURE,
        CELERY,
        "A message of a dead job ends with `task_postrun` in the state `IGNORED`, and calls no hook.",
    ),
    Documented(
        ("is_skipped_by_before_start",),
        ASPECTS,
        tuple(STAGES),
        CELERY,
        "An exception in `before_start`, even `Ignore`, fails the attempt without calling the handler.",
    ),
    Documented(
        ("shares_session_with_hooks",),
        ("status",),
        ("success", "retry", "replay"),
        CELERY,
        "A job closes the SQLAlchemy sessions that it has used, so a hook must load a row again to change it.",
        modes=("sessions",),
    ),
    Documented(
        ("edits_argument_and_retries", "retries_with_remaining_lines"),
        ("callbacks",),
        (*AFTER_ERROR, *AFTER_FAILURE),
        CELERY,
        "An errback receives the arguments as they were sent",
    ),
    Documented(
        ("keeps_status_and_ignores_result",),
        ("callbacks",),
        AFTER_FAILURE,
        "docs/howto/canvas.md",
        "If the handler raised nothing, `exc` is Celery's usual exception or `DeadLettered`.",
    ),
    Documented(
        ("has_errors_swallowed_by_decorator", "writes_before_tenacity_repeats"),
        ASPECTS,
        tuple(STAGES),
        CELERY,
        "If writes of that call remain, the attempt fails with its error.",
        modes=ATOMIC,
    ),
    Documented(
        ("marks_failure_and_raises", "has_failure_marked_by_call"),
        ("status",),
        AFTER_ERROR,
        TRANSACTIONS,
        "These writes are rolled back, which may be what you want.",
        modes=ATOMIC,
    ),
    Documented(
        ("exports_rows_to_file", "reports_progress_in_second_session", "deletes_upload_on_commit"),
        ("status", "files"),
        ("failure", "rejection"),
        TRANSACTIONS,
        "All its writes then happen exactly once, and an exception rolls them back.",
        modes=ATOMIC,
    ),
    Documented(
        ("deletes_upload_before_last_step", "deduplicates_with_cache_key"),
        ("rows",),
        ("retry", "replay"),
        TRANSACTIONS,
        "A later error rolls back only the write, so the retry finds nothing to do",
        modes=ATOMIC,
    ),
    Documented(
        ("invalidates_cache_on_commit", "returns_value_from_on_commit"),
        ("rows", "results", "callbacks"),
        tuple(STAGES),
        TRANSACTIONS,
        "listeners wait until the whole handler has returned and committed",
        modes=ATOMIC,
    ),
    Documented(
        ("sends_alert_and_raises",),
        ("alerts",),
        AFTER_ERROR,
        "docs/howto/enqueue.md",
        "whatever a handler sends joins its job's transaction",
        modes=ATOMIC,
    ),
)


def explain(difference: Difference) -> Refused | Documented | Warned | None:
    """Return the row that allows a difference."""
    rows = (row for row in (*REFUSED, *DOCUMENTED, *WARNED) if difference.behaviour in row.behaviours)
    return next((row for row in rows if difference.setup.mode in row.modes and row.covers(difference)), None)
