"""Account for the callbacks that need a result which the fence could not store.

Only the delivery that ran the handler has such a result. The fence holds empty bytes until that delivery has sent the
callbacks, and `SETTLED` afterwards. If a redelivery still finds it empty, the result is lost: a dead letter says so.
"""

import logging
from typing import Any

from sqlalchemy.exc import DBAPIError

from harness.canvas.publishing import Incomplete
from harness.db.errors import DatabaseUnavailable
from harness.delivery.types import Delivery
from harness.outcomes.outcome import Duplicate
from harness.runtime import Runtime

log = logging.getLogger("harness")

#: The fence's result once the callbacks have been sent or recorded. It is not JSON, so no release decodes it.
SETTLED = b"settled"


class ResultLost(Incomplete):
    """A callback needs a result that only an earlier delivery had."""

    def __init__(self) -> None:
        super().__init__(
            "the job has committed, but its result is lost, because it is not JSON or the handler did not return after "
            "job.commit(). To resume the chain, check that its next step has not run, and send the remaining steps "
            "yourself, with the result as the first argument. `chain` lists them from last to first. Then discard this "
            "dead letter"
        )


def needs_result(request: Any) -> bool:
    """Return whether a link, the next step of the chain or the chord takes the job's result."""
    following = [*(request.callbacks or ()), *(request.chain or ())[-1:]]
    return bool(request.chord) or not all(callback.get("immutable") for callback in following)


def is_unsettled(duplicate: Duplicate) -> bool:
    """Return whether the job's result was not stored, and its callbacks are not known to have been sent."""
    return duplicate.result is not None and not duplicate.result


def settle(harness: Runtime, delivery: Delivery) -> None:
    """Note that the callbacks have been sent or recorded. If that fails, a redelivery leaves a needless dead letter."""
    try:
        with harness.database.autocommit("settle_result", delivery.key.job_id) as sql:
            harness.store.fence.keep_result(sql, delivery.key, SETTLED)
    except (DatabaseUnavailable, DBAPIError) as error:
        log.warning("could not note that job %s has sent its callbacks: %s", delivery.key.job_id, type(error).__name__)
