"""The JSON objects in the `failures` column of the inbox and of dead letters.

Rows outlive the release that wrote them, so a new key must be `NotRequired`. mypy rejects an unknown key in a
literal or a subscript. In `get()`, it only gives the result the type `object`.
"""

from typing import TYPE_CHECKING, Any, NotRequired

if TYPE_CHECKING:
    from typing import ReadOnly, TypedDict

    class ErrorFields(TypedDict, closed=True):
        """The part of a record that comes from its `Failure`. `kind` is the value of a `Kind`."""

        kind: str
        error_type: str
        message: str
        traceback: str
        fingerprint: str

    class _OptionalFields(TypedDict):
        #: How many repetitions of one `NotReady` the record stands for, and the time of the first.
        times: NotRequired[int]
        first_at: NotRequired[str]
        #: Seconds from the row's creation to the first `NotReady`, and to the first other failure. The time before
        #: that, which the job spent waiting to start, does not count towards the policy's limits.
        not_ready_after: NotRequired[float]
        failed_after: NotRequired[float]
        #: Seconds from the row's creation to the end of the backoff. Stored only if the job may run before then.
        due_after: NotRequired[float]
        #: The run was cut off, which uses no attempt. The next record replaces this one.
        lost: NotRequired[bool]
        #: The failure followed a crash, whose own record may not have been kept.
        after_crash: NotRequired[bool]
        #: The cancellation ended an attempt on `worker`, and not a wait.
        stopped_run: NotRequired[bool]
        #: For a callback that could not be sent, the `job_id`, `task` and `consumer` of the job that triggered it.
        parent: NotRequired[dict[str, str]]
        #: For a tracked task, the ID of its run, whether it failed a chord, and whether it expects this error.
        run: NotRequired[str]
        failed_chord: NotRequired[bool]
        expected: NotRequired[bool]

    class FailureRecord(_OptionalFields):
        """A failed attempt as it is stored. `at` is an ISO 8601 time, and `worker` may be empty."""

        kind: str
        error_type: str
        message: str
        traceback: str
        fingerprint: str
        at: str
        attempt: int
        worker: str

    class PartialFailure(_OptionalFields, total=False):
        """A record or any part of one, such as what an operator without `view_payload` may see."""

        kind: ReadOnly[str]
        error_type: ReadOnly[str]
        message: ReadOnly[str]
        traceback: ReadOnly[str]
        fingerprint: ReadOnly[str]
        at: ReadOnly[str]
        attempt: ReadOnly[int]
        worker: ReadOnly[str]

else:
    # pydantic serializes classes that hold records. Given a TypedDict, it would drop the keys of a later release.
    ErrorFields = FailureRecord = PartialFailure = dict[str, Any]
