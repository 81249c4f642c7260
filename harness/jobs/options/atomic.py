"""`atomic=False`: the handler commits for itself, as on plain Celery."""

from harness.core.errors import SignatureError, UsageError
from harness.jobs.options.option import Definition, NewOption
from harness.jobs.transactions import find_early_commit


def _check(atomic: bool, definition: Definition) -> None:
    if atomic:
        return
    for name, key in definition.signature.injected.items():
        if key == "session":
            raise SignatureError(
                f"{definition.name}: a job with atomic=False has no transaction, so it cannot take the session "
                f"{name!r}. Remove that parameter and open your own sessions, or remove atomic=False."
            )
    if find_early_commit(definition.job, definition.signature, ("commit",)):
        raise UsageError(
            f"{definition.name}: job.commit() cannot be combined with atomic=False. Commit your own transaction."
        )


ATOMIC = NewOption(
    name="atomic",
    type=bool,
    default=True,
    expected="True or False",
    doc="set to `False` to run the handler as on plain Celery, with its own commits and no enclosing transaction. It "
    "runs at least once: `harness.once()` makes a write happen exactly once.",
    conflicts={
        "defer_commits": "With atomic=False, commits are real. Remove defer_commits.",
        "together": "Such a job has no transaction to share.",
    },
    check=_check,
)
