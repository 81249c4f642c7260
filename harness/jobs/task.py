"""`JobTask`, the base class: a Celery task whose run is one delivery of a job."""

import functools
import inspect
import math
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import Any, ClassVar, Final, NoReturn

from celery import Task
from celery.app.task import Context
from celery.exceptions import MaxRetriesExceededError, Reject, Retry
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.brokers.messages import CORRELATION, SENT_AT, TENANT
from harness.canvas import step
from harness.canvas.correlation import IN_HANDLER
from harness.canvas.errbacks import headers_of_errback
from harness.core.errors import DualWrite, HarnessError, RetryLater, SignatureError, TablesUnusable, UsageError
from harness.core.failpoints import failpoint
from harness.core.failure import Permanents, ask_retry
from harness.core.message import Message, digest, job_key
from harness.core.outcome import Completed, Duplicate
from harness.core.policy import Policy
from harness.core.text import masked, safe_repr, uuid7
from harness.core.validation import Signature
from harness.db.session import WorkSession
from harness.delivery.attempt import attempt
from harness.delivery.types import CURRENT_DELIVERY, Batch, Delivery, Failed, Job, JobSpec, OnDead
from harness.jobs.options import check_handler, check_job, check_names, is_celerys_own, spec_of
from harness.runtime import Runtime
from harness.store.inbox import Arrival
from harness.store.server import explain

#: The types that a handler's parameters are annotated with to have the value injected.
INJECTED: Mapping[type, str] = {Session: "session", WorkSession: "session", Job: "job"}
#: Celery's default of `max_retries`, told apart from the same number where a project gives it. The policy counts then.
_BY_POLICY: Final = float(Task.max_retries)
#: In an eager request: its job has begun, so that a further call is one of the plain function.
_BEGUN = "harness_begun"


class RetryCalled(RetryLater, MaxRetriesExceededError):  # type: ignore[misc]
    """`retry()` was called without an error. Who waits for the result gets this when no attempt is left."""


class _Retry(Retry):  # type: ignore[misc]
    """What `retry()` raises. `error` is its `exc`, of which Celery's class keeps only what can be pickled."""

    def __init__(self, exc: Any, when: Any, attempts: float | None) -> None:
        super().__init__(exc=exc, when=when)
        self.error, self.attempts = exc if isinstance(exc, BaseException) else None, attempts


class JobTask(Task):  # type: ignore[misc]
    """Base class of jobs: `@app.task(base=JobTask)`, `@shared_task(base=JobTask)` or `Celery(task_cls=JobTask)`.

    The function's signature is the schema of its message. Parameters annotated `Session` or `Job` are injected. Its
    effects through the session are committed together with the fence, exactly once.

    Options, as class attributes or as options of the decorator:

    - `consumer`: the stable second half of the fence's key (default: the task's name). Keep the old one when renaming.
    - `policy`: a `Policy`; default 5 attempts, 30 s base, 1 h cap. `permanent`: exception types or predicates that mean
      dead at once. `retry`: the same, but only these are tried again, and no other error of the handler; `()`: none.
    - `effects="external"`: what the handler does is not in the database (an e-mail, a card charge). The job is claimed
      first, and never called again in doubt: one that is not known to have ended is a dead letter, `outcome_unknown`.
      Needs a `time_limit`. `claim_margin` (30 s): how long after that a claim is given up. `unknown`: as `permanent`,
      for errors that leave it open whether the other side has acted; a handler may also raise `OutcomeUnknown`.
      `effects="none"`: it takes no `Session`, and may be done twice without harm. It runs as any other job; no worker
      warns of it.
    - `can_replay(session, arguments) -> bool`: lets beat replay its dead letters; with `max_replays` (3) and `max_age`
      (seconds, 7 days).
    - `remember`: for how long the id of a job is remembered after its end: seconds, a `timedelta` or "forever"; default
      `harness_processed_ttl`, a week. Until then the same id is a duplicate; after that it is a new job. Each id keeps
      what was said when its job ran.
    - `on_dead`: what becomes of the jobs with the same `ordering_key` when one is dead: "go_on" (default), or "block":
      they wait until its dead letter is closed. `max_in_flight`: so many rows of the inbox are with the broker or at
      work at once (default: `harness_max_in_flight`).
    - `together`: up to so many jobs that wait share one transaction. For short ones, of which there are very many: all
      of them are committed, or none is and each runs alone. A handler that takes a `Batch` is called once for all; then
      the default is 100.

    Called directly, it is the plain function. `apply()` and `task_always_eager` run the work transaction at once,
    without retries or dead letters.
    """

    abstract = True
    acks_late = True
    reject_on_worker_lost = True
    #: Whether `delay()` checks the arguments: Celery's option `typing`, which is off in `apply_async()` of a job.
    checks_arguments: ClassVar[bool] = False
    max_retries = _BY_POLICY
    Strategy = "harness.worker.consumer:job_strategy"
    Request = "harness.worker.request:JobRequest"

    consumer: ClassVar[str | None] = None
    policy: ClassVar[Policy | None] = None
    permanent: ClassVar[Permanents] = ()
    _retry_only: ClassVar[Any] = None
    effects: ClassVar[str] = "database"
    unknown: ClassVar[Permanents] = ()
    claim_margin: ClassVar[float] = 30.0
    can_replay: ClassVar[Any] = None
    max_replays: ClassVar[int] = 3
    max_age: ClassVar[float] = 7 * 86_400.0
    remember: ClassVar[float | timedelta | str | None] = None
    on_dead: ClassVar[OnDead] = "go_on"
    max_in_flight: ClassVar[int | None] = None
    together: ClassVar[int | None] = None
    #: Why it can't be a job, where nobody could be told when it was made.
    refusal: ClassVar[HarnessError | None] = None
    _signature_of_handler: ClassVar[Signature]

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Take the option `retry=` out of the way of the method `retry()`."""
        super().__init_subclass__(**kwargs)
        if "retry" in vars(cls) and getattr(cls.retry, "__name__", "") != "retry":
            cls._retry_only = vars(cls)["retry"]
            del cls.retry

    @classmethod
    def bind(cls, app: Any) -> Any:
        """Celery's, which calls `on_bound`. Raises what is wrong with the class; it is none of the app's tasks then.

        But where the app makes all its tasks at once, an error would keep it from making the others. The task that is
        refused raises it whenever somebody sends it. `harness check` names it, and no worker starts with it.
        """
        cls.refusal = None
        try:
            return super().bind(app)
        except HarnessError as error:
            if app._finalize_mutex._is_owned():
                cls.is_job, cls.refusal = True, error
                return app
            if type(app._tasks.get(cls.name)) is cls:
                del app._tasks[cls.name]  # Celery has registered it already
            raise

    @classmethod
    def on_bound(cls, app: Any) -> None:
        """Celery's hook: the class belongs to `app` now. UsageError and ConfigError for what can't be a job."""
        cls.is_job = bool(cls.name) and not is_celerys_own(cls)
        if not cls.is_job:
            # Celery's own tasks, which `task_cls=JobTask` turns into this class too, stay what they are.
            cls.Strategy = Task.Strategy
            cls.Request = Task.Request
            cls.acks_late = Task.acks_late
            if cls.max_retries is _BY_POLICY:
                cls.max_retries = Task.max_retries
            return
        check_job(cls)
        if "_signature_of_handler" in vars(cls):
            return  # as the app is finalized, Celery binds each task once more; only the configuration may have changed
        check_names(cls, JobTask)
        if cls.effects == "external" and cls.Request == JobTask.Request:
            cls.Request = "harness.worker.request:ExternalRequest"
        own = inspect.getattr_static(cls, "throws")
        cls.throws = own if isinstance(own, Throws) else Throws(own)
        # `delay` checks, against what a message carries. Celery would check in the schedule and the canvas as well.
        cls.checks_arguments, cls.typing = cls.checks_arguments or bool(cls.typing), False
        # Celery calls an errback with more than one parameter in place, as a plain function; a job is sent: `errbacks`.
        cls.__header__ = staticmethod(_errback_signature)
        function = getattr(cls, "__wrapped__", cls.run)
        bound = not isinstance(inspect.getattr_static(cls, "run"), staticmethod)
        check_handler(cls, function, bound)
        signature = Signature.of(function, INJECTED, bound=bound, objects=(Context, BaseException), several=Batch)
        if signature.several is not None and cls.effects == "external":
            raise SignatureError(f"Job {cls.name} has external effects, which are claimed one by one: take no Batch.")
        cls._signature_of_handler = signature.with_store(lambda: Runtime.of(cls.app).attachments)
        if cls.__call__ is not JobTask.__call__ and not hasattr(cls.__call__, "begins_delivery"):
            # One of the project's, which may call `run`: it belongs around the handler, not around the delivery.
            cls._call_handler = cls.__call__  # type: ignore[method-assign]
            cls.__call__ = _beginning(cls.__call__)  # type: ignore[method-assign]
        cls._dump_pydantic_arguments = None  # Celery's, for `pydantic=True`: ours writes all types, for every sender

    @property
    def harness(self) -> Runtime:
        return Runtime.of(self.app)

    @cached_property
    def spec(self) -> JobSpec:
        """What the harness knows of the job before any message; it reads the app's settings."""
        return spec_of(self)

    @property
    def signature_of_handler(self) -> Signature:
        """What a message carries, and what is injected. Whoever sends the job asks, and is told if it is refused."""
        if self.refusal is not None:
            raise self.refusal.with_traceback(None)
        return self._signature_of_handler

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._begin(super().__call__, args, kwargs)

    def _begin(self, call: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run the delivery that this call begins, if it does; else `call` the plain function."""
        current, request = CURRENT_DELIVERY.get(), self.request
        if current is not None and current.begins(self):
            return current.run(args, kwargs)
        if self.is_job and request.is_eager and not request.called_directly and not request.get(_BEGUN):
            request.update({_BEGUN: True})
            return _run_eagerly(self, args, kwargs)
        if self.is_job and self.refusal is None and (name := self._signature_of_handler.not_given(args, kwargs)):
            raise _not_injected(self, name)
        return call(*args, **kwargs)

    def _call_handler(self, *args: Any, **kwargs: Any) -> Any:
        return self.run(*args, **kwargs)

    def invoke(self, args: tuple[Any, ...], kwargs: dict[str, Any], session: Session, job: Job) -> Any:
        """Call the handler with validated arguments and what it wants injected."""
        if self.spec.signature.several is not None:
            return self.invoke_once(Batch((*args, *kwargs.values()), (job,)), session)
        return self._invoke(args, kwargs, session, (job,))

    def invoke_once(self, batch: Batch[Any], session: Session) -> Any:
        """Call a handler that takes a `Batch`, for all jobs in it. They have one tenant."""
        return self._invoke(*self.spec.signature.of_several(batch), session, batch.jobs)

    def _invoke(self, args: tuple[Any, ...], kwargs: dict[str, Any], session: Session, jobs: Sequence[Job]) -> Any:
        for job in jobs:
            failpoint("before_handler", job.id)
        args, kwargs = self.spec.signature.bind(args, kwargs, {"session": session, "job": jobs[0]})
        correlation = {job.correlation_id for job in jobs}
        token = IN_HANDLER.set(correlation.pop() if len(correlation) == 1 else "")
        try:
            if self.spec.on_begin is not None:
                self.spec.on_begin(session, jobs[0].tenant)
            result = self._call_handler(*args, **kwargs)
            for job in jobs:
                failpoint("after_handler", job.id)
            return result
        except Retry as asked:
            error = self._error_behind(asked)
        except Reject as rejected:
            if rejected.requeue and not (self.request.delivery_info or {}).get("redelivered"):
                ask_retry(rejected, 0.0)  # as from a broker: at once. A second time it waits as the policy says
            raise
        finally:
            IN_HANDLER.reset(token)
        raise error  # outside of the except block: else the error would come after itself in the traceback

    def _error_behind(self, asked: Retry) -> BaseException:
        """The error that `retry()` was given, as if the handler had raised it there; or one that says it had none."""
        delay = _seconds_until(self.default_retry_delay if asked.when is None else asked.when)
        error: BaseException | None = getattr(asked, "error", asked.exc)
        if error is None:
            why = asked.excs or (asked.__context__ and safe_repr(asked.__context__))
            error = RetryCalled(delay, asked.message or f"retry() called: {why or 'without an error'}")
        if error.__traceback__ is None:
            error.__traceback__, error.__context__ = asked.__traceback__, asked.__context__
        ask_retry(error, delay, getattr(asked, "attempts", None))
        return error

    def delay(self, *args: Any, **kwargs: Any) -> Any:
        """Send the job. TypeError, as of a plain task, for arguments that the handler could not be called with.

        Only here: beat and the canvas use `apply_async`. They would lose the error; the worker makes a dead letter.
        """
        if self.is_job and self.checks_arguments:
            try:
                self.signature_of_handler.sent.bind(*args, **kwargs)
            except TypeError as error:
                injected = ", ".join(self.signature_of_handler.injected)
                more = f" ({injected}: injected, not sent)" if injected else ""
                raise TypeError(f"{self.__name__}() {error}{more}") from None
        return super().delay(*args, **kwargs)

    def apply_async(self, args: Any = None, kwargs: Any = None, task_id: str | None = None, **options: Any) -> Any:
        """Send the job. Its id is a UUIDv7 unless `task_id` names a natural one, such as the order's.

        Beat sends it under the name of its entry and the time that it was due.
        """
        if not self.is_job:
            return super().apply_async(args, kwargs, task_id, **options)
        Runtime.of(self.app)  # made if there is none yet: with it the app sends as `brokers.sending` does
        _warn_of_dual_write(self)
        if self.app.conf.task_always_eager:  # Celery serialises them itself, before the message would be made
            args, kwargs = self.signature_of_handler.write(args or (), kwargs or {})
        headers = self.job_headers(options.pop("headers", None))
        headers |= headers_of_errback(self.signature_of_handler.sent, args, kwargs or {}, options.get("parent_id"))
        return super().apply_async(args, kwargs, task_id or uuid7(), headers=headers, **options)

    @staticmethod
    def job_headers(headers: Mapping[str, Any] | None) -> dict[str, Any]:
        """`headers` with those that each message of a job has: when it was sent, and its correlation id."""
        made = dict(headers or {})
        made.setdefault(SENT_AT, datetime.now(UTC).isoformat(timespec="milliseconds"))
        if correlation := IN_HANDLER.get():
            made.setdefault(CORRELATION, correlation)
        return made

    def retry(
        self,
        args: Any = None,
        kwargs: Any = None,
        exc: Any = None,
        throw: bool = True,
        eta: datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
        **options: Any,
    ) -> Any:
        """End this attempt; the job runs again at `eta` or after `countdown` seconds, else `default_retry_delay`.

        `exc` is the attempt's error, as if the handler had raised it: a permanent one ends the job. `max_retries`, here
        or as an option of the task, says how often the job may be tried again; without it the policy does.

        Nothing is published: the job waits in the inbox. It keeps its id and its message, so that new arguments and
        other options are refused. `expires` means nothing, because a job that has run once does not expire. Always
        raises, also with `throw=False`: a job that returns is done.
        """
        if not self.is_job:
            return super().retry(args, kwargs, exc, throw, eta, countdown, max_retries, **options)
        refused = sorted(name for name, value in options.items() if value is not None and name != "expires")
        if args is not None or kwargs is not None or refused:
            raise UsageError(
                f"retry() of a job does not take {', '.join(refused) or 'new arguments'}, but exc, countdown, eta and "
                "max_retries: a job keeps its id and its message over all attempts."
            )
        exc = exc() if isinstance(exc, type) else exc
        if self.request.called_directly and isinstance(exc, BaseException):
            raise exc
        attempts: float | None = None
        if max_retries is not None:
            attempts = max_retries + 1
        elif self.max_retries is not _BY_POLICY:
            attempts = math.inf if self.max_retries is None else self.max_retries + 1
        raise _Retry(exc, eta or countdown, attempts)

    def delay_on_commit(self, *args: Any, **kwargs: Any) -> None:
        """As with Celery's task class for Django: `delay` when Django's transaction has committed."""
        _of_django().delay_on_commit(self, *args, **kwargs)

    def apply_async_on_commit(self, *args: Any, **kwargs: Any) -> None:
        """As with Celery's task class for Django: `apply_async` when Django's transaction has committed."""
        _of_django().apply_async_on_commit(self, *args, **kwargs)

    def replace(self, sig: Any, *args: Any, **kwargs: Any) -> NoReturn:
        """Refused."""
        raise _no_canvas("replace()")

    def add_to_chord(self, sig: Any, *args: Any, **kwargs: Any) -> NoReturn:
        """Refused."""
        raise _no_canvas("add_to_chord()")


class Throws:
    """`throws` of a job: the exceptions that Celery, Sentry and tracers take for expected.

    All of them while a delivery is at work, whose outcome is recorded, logged and reported: a retry must not be
    reported, a dead letter not twice. When the hooks are called they are those that the project names, so that the span
    of a dead job is marked as that of a plain task.
    """

    def __init__(self, own: Any) -> None:
        self.own = own

    def __get__(self, task: Any, owner: Any = None) -> Any:
        return self.own if task is None or CURRENT_DELIVERY.get() is None else (Exception,)


def _of_django() -> Any:
    from celery.contrib.django.task import DjangoTask  # imports Django, which other projects do not have

    return DjangoTask


def _beginning(call: Callable[..., Any]) -> Callable[..., Any]:
    """The `__call__` of a job whose class has one of its own, `call`."""

    @functools.wraps(call)
    def __call__(self: JobTask, *args: Any, **kwargs: Any) -> Any:
        return self._begin(functools.partial(call, self), args, kwargs)

    vars(__call__)["begins_delivery"] = True
    return __call__


def _errback_signature(task_id: str) -> None:
    """The parameters by which Celery sees that an errback is to be sent."""


def _not_injected(task: JobTask, name: str) -> TypeError:
    """The error of a direct call to which nobody gives a session."""
    call, sent = task.__name__, task.signature_of_handler.sent.parameters
    named = ", ".join(f"{one}=…" for one in sent)
    return TypeError(
        f"{call}() missing 1 required argument: {name!r}. A direct call runs the plain function; nothing is injected. "
        f"To send the job: {call}.delay({named}). To run it here, in a transaction of its own: "
        f"{call}.apply(kwargs=dict({named})). Or pass it yourself: {call}({', '.join([f'{name}={name}', named])})."
    )


def _no_canvas(what: str) -> UsageError:
    return UsageError(
        f"{what} is refused in a job: it would publish outside the transaction and give the job a second life under "
        "its own id. Return a value and let a `link` or a chain go on, or send the next job from the handler."
    )


def _seconds_until(when: Any) -> float:
    """Seconds from now, from Celery's countdown (a number) or eta (a time)."""
    if isinstance(when, datetime):
        now = datetime.now(UTC) if when.tzinfo else datetime.now()
        return max(0.0, (when - now).total_seconds())
    return max(0.0, float(when))


def _run_eagerly(task: JobTask, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """The work transaction, here and now: `apply()` and `task_always_eager`. A duplicate has the first one's result.

    There is no broker that delivers the job again, so an error is raised to the caller: no deferral, no dead letter.
    """
    harness, spec = task.harness, task.spec
    args, kwargs = spec.signature.write(args, kwargs)
    values = spec.signature.validate(args, kwargs)
    job_id = job_key(task.request.id or uuid7(), b"")
    arrival = Arrival(
        service=spec.service,
        consumer=spec.consumer,
        task=spec.task,
        job_id=job_id,
        message=Message(b"", None, None, {}, {}, "eager"),
        digest=digest(args, kwargs),
        tenant=(task.request.headers or {}).get(TENANT),
        correlation_id=job_id,
    )

    def handler(session: Session, job: Job) -> Any:
        return task.invoke(*values, session, job)

    limits = harness.settings.limits_of(spec)
    try:
        outcome = attempt(harness.database, harness.store, Delivery(arrival), handler, limits, step.keep_result)
    except Failed as failed:
        error = failed.error
        if isinstance(error, DBAPIError) and f"{harness.settings.schema_name}." in (error.statement or ""):
            where = f"schema {harness.settings.schema_name!r} of {masked(harness.settings.database_url)}"
            if (text := explain(error, where)) is not None:
                raise TablesUnusable(f"{text}.") from error
        if isinstance(error, BaseException):
            raise error from None
        raise
    if isinstance(outcome, Duplicate):
        return step.first_result(outcome.result)
    return outcome.result if isinstance(outcome, Completed) else None


#: Names of the tasks of which `DualWrite` was given.
_warned: set[str] = set()


def _warn_of_dual_write(task: JobTask) -> None:
    """Once per task and process: the handler's transaction may still be rolled back, or may commit unsent."""
    if IN_HANDLER.get() is None or task.name in _warned or task.app.conf.task_always_eager:
        return
    _warned.add(task.name)
    warnings.warn(
        f"{task.name} is sent from inside of a handler, past its transaction: it is sent also where the handler is "
        "rolled back, and again by each of its attempts. harness.enqueue(session, job, …) sends it with the commit "
        "and only then; docs/howto/enqueue.md.",
        DualWrite,
        stacklevel=_outside_celery(),
    )


def _outside_celery() -> int:
    """The `stacklevel` of the user's own line, for a warning that the caller of this function gives."""
    frame, level = sys._getframe(2), 2
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(("harness.", "celery.")):
        frame, level = frame.f_back, level + 1
    return level
