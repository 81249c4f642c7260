"""`effects=`, `claim_margin=` and `unknown=`: handlers that act outside the database."""

from dataclasses import dataclass
from typing import Annotated, Any, Literal

from celery.exceptions import Ignore, MaxRetriesExceededError
from pydantic import Field

from harness.core.errors import Cancelled, ConfigError, NotReady, Permanent, RetryLater, SignatureError
from harness.delivery.types import External
from harness.failures.failure import ErrorMatchers, Kind, classify, is_among
from harness.jobs.options.option import Definition, Option, no_fields
from harness.jobs.options.values import ERRORS, Errors, reject_async_predicates
from harness.transaction.changes import MAX_LINKS


def _is_positive(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool) and 0 < value < float("inf")


def _check_effects(effects: Any, definition: Definition) -> None:
    name = definition.name
    values = definition.values
    if effects != "external":
        return
    if values["together"] is not None:
        raise ConfigError(
            f"Job {name} has external effects and cannot share a transaction. Remove together={values['together']!r}."
        )
    if values["atomic"] and not _is_positive(limit := definition.job.time_limit):
        raise ConfigError(
            f"Job {name} has external effects, but time_limit={limit!r}: a hard time limit is required "
            "to detect a lost worker. Set one in seconds, such as time_limit=30, or set "
            "task_time_limit. The worker's --time-limit does not count."
        )
    if definition.signature.batch_parameter is not None:
        raise SignatureError(f"Job {name} cannot take a Batch: external jobs are claimed one by one.")


def _check_unknown(errors: ErrorMatchers | None, definition: Definition) -> None:
    reject_async_predicates(errors, definition.name, "unknown")
    if errors and definition.values["effects"] != "external":
        raise ConfigError(f'Job {definition.name}: unknown= is for jobs with effects="external" only.')


@dataclass(frozen=True, slots=True)
class _UnknownErrors:
    """Tells whether an error leaves it open if the call has taken effect. The fields are the job's own statements."""

    unknown: ErrorMatchers | None
    safe: ErrorMatchers

    def __call__(self, error: BaseException) -> bool:
        if isinstance(error, RetryLater) and isinstance(error, MaxRetriesExceededError):  # `retry()` without `exc`
            return error.__context__ is not None and self(error.__context__)
        if self.unknown is not None:
            return classify(error, unknown=self.unknown).kind is Kind.outcome_unknown
        return not self._is_safe(error, MAX_LINKS)

    def _is_safe(self, error: BaseException, links: int) -> bool:
        """Follow only explicit causes. An error in the `except` block of a safe one may come from a second call."""
        if is_among(error, self.safe):
            return True
        parts = error.exceptions if isinstance(error, BaseExceptionGroup) else filter(None, [error.__cause__])
        return links > 0 and {self._is_safe(part, links - 1) for part in parts} == {True}


def _list_safe_errors(definition: Definition) -> ErrorMatchers:
    job = definition.job
    retried = (*(definition.values["retry"] or ()), *(getattr(job, "autoretry_for", None) or ()))
    narrow = [each for each in retried if isinstance(each, type) and not issubclass(Exception, each)]
    return (RetryLater, NotReady, Permanent, Cancelled, Ignore, *definition.values["permanent"], *narrow)


def _build_external(effects: str, definition: Definition) -> dict[str, Any]:
    if effects != "external":
        return {}
    unknown = definition.values["unknown"]
    limit = float(definition.job.time_limit or 0)
    margin = float(definition.values["claim_margin"])
    return {"external": External(limit, margin, unknown or (), _UnknownErrors(unknown, _list_safe_errors(definition)))}


EFFECTS = Option(
    name="effects",
    type=Literal["database", "external", "none"],
    default="database",
    expected='"database", "external" or "none"',
    doc='`"external"` for a handler that acts outside the database, such as charging a card. A run with an unknown '
    "outcome becomes an `outcome_unknown` dead letter instead of being repeated. It requires a `time_limit` or "
    '`atomic=False`. `"none"` declares that the work outside the transaction is safe to repeat. Both allow writes '
    "and sends on other connections.",
    in_use=lambda effects: bool(effects == "external"),
    check=_check_effects,
    fields=_build_external,
    from_plain_classes=True,
)
CLAIM_MARGIN = Option(
    name="claim_margin",
    type=Annotated[float, Field(gt=0, allow_inf_nan=False)],
    default=30.0,
    expected="a positive number of seconds",
    doc="seconds after the time limit until an external job's claim expires. Defaults to 30.",
    shares_transaction=True,
    fields=no_fields,
    from_plain_classes=True,
)
UNKNOWN = Option(
    name="unknown",
    type=Errors | None,
    default=None,
    expected=f"{ERRORS}; () for none, None for all",
    doc="exception types or predicates that an external job treats like `OutcomeUnknown`. By default that is every "
    "error that the job has not declared safe to retry, or permanent.",
    check=_check_unknown,
    fields=no_fields,
)
