"""The job options that shape its transaction: `lock=`, `defer_commits=` and the type of its session."""

import dis
import inspect
import re
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from string import Formatter
from typing import Annotated, Any, get_args, get_origin

from celery import Task

from harness.core.errors import ConfigError, SignatureError, UsageError
from harness.core.validation import Signature
from harness.db.session import WorkSession
from harness.jobs.sending import capture_on_commit

LockName = Callable[[tuple[Any, ...], dict[str, Any]], str | None]


def check_transaction_options(job: type[Task], signature: Signature) -> None:
    """Raise UsageError for options and parameters that cannot work together."""
    if not isinstance(job.defer_commits, bool):
        raise UsageError(f"{job.name}: defer_commits must be True or False, got {job.defer_commits!r}.")
    if _is_async_session(get_session_type(signature)) and not is_async(job):
        raise SignatureError(f"{job.name} takes an AsyncSession, so it must be an async def function.")
    shared = job.together is not None or signature.batch_parameter is not None
    if not shared and job.effects != "external":
        build_lock(job, signature)
        return
    other = "together= or Batch" if shared else 'effects="external"'
    if _get_lock_option(job) is not None:
        raise UsageError(f"{job.name}: lock= cannot be combined with {other}. Use an ordering key instead.")
    if method := _find_early_commit(job, signature):
        raise UsageError(f"{job.name}: job.{method}() cannot be combined with {other}.")


def build_spec_fields(task: Task) -> dict[str, Any]:
    """Return the transaction's fields of a `JobSpec`. Raises ConfigError if the settings cannot supply its session."""
    job, signature, adapters = type(task), task.signature_of_handler, task.harness.adapters
    session_type = get_session_type(signature)
    if session_type and adapters.sessions is None and not issubclass(WorkSession, session_type):
        raise ConfigError(
            f"Job {task.name} takes a {session_type.__module__}.{session_type.__name__}. Pass its factory or engine as "
            "Harness(app, sessions=...)."
        )
    if adapters.django_alias is not None:
        capture_on_commit()
    return {
        "transaction": partial(adapters.create_transaction, is_async=is_async(job)),
        "defer_commits": task.defer_commits,
        "lock": build_lock(job, signature),
        "session_type": session_type,
        "shortest_limit": min(filter(None, (task.soft_time_limit, task.time_limit)), default=None),
    }


def is_async(job: type[Task]) -> bool:
    """Return whether the function underneath the job's decorators is an `async def`."""
    return inspect.iscoroutinefunction(inspect.unwrap(job.run))


def get_session_type(signature: Signature) -> type | None:
    """Return the annotation of the handler's session parameter, if it has one."""
    for name, key in signature.injected.items():
        if key == "session":
            hint: type = signature.full.parameters[name].annotation
            return get_args(hint)[0] if get_origin(hint) is Annotated else hint
    return None


def _is_async_session(session_type: type | None) -> bool:
    return hasattr(session_type, "sync_session_class")


def _get_lock_option(job: type[Task]) -> Any:
    """Return `lock=`. An attribute or method of that name on a base class belongs to the application."""
    option = vars(job).get("lock")
    if not vars(job).get("_decorated"):
        return option if isinstance(option, str) else None
    return None if hasattr(super(job, job), "lock") and not (isinstance(option, str) or callable(option)) else option


def build_lock(job: type[Task], signature: Signature) -> LockName | None:
    """Return a function that names the job's lock from its arguments. Raises UsageError for an invalid `lock=`."""
    option = _get_lock_option(job)
    if option is None:
        return None
    try:
        if isinstance(option, str) and option:
            needed = [re.split(r"[.\[]", field)[0] for _, field, _, _ in Formatter().parse(option) if field is not None]
            function, accepted = option.format, None
        else:
            parameters = inspect.signature(option).parameters.values()
            named = [p for p in parameters if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL)]
            needed = [p.name for p in named if p.default is p.empty]
            takes_all = any(p.kind is p.VAR_KEYWORD for p in parameters)
            function, accepted = option, None if takes_all else {p.name for p in named}
    except (TypeError, ValueError):
        raise UsageError(
            f'{job.name}: lock must be a template such as "account:{{account_id}}" or a function, got {option!r}.'
        ) from None
    if unknown := [name for name in needed if name not in signature.sent.parameters]:
        known = ", ".join(signature.sent.parameters) or "none"
        raise UsageError(f"{job.name}: lock= uses {unknown[0]!r}, which is not one of its parameters ({known}).")

    def get_name(args: tuple[Any, ...], kwargs: dict[str, Any]) -> str | None:
        arguments = signature.by_name(args, kwargs)
        name = function(**{key: value for key, value in arguments.items() if accepted is None or key in accepted})
        return None if name is None else str(name)

    return get_name


def _find_early_commit(job: type[Task], signature: Signature) -> str | None:
    """Return "commit" or "checkpoint" if the handler's own code calls that method of its `Job`."""
    names = {name for name, key in signature.injected.items() if key == "job"}
    code = getattr(inspect.unwrap(job.run), "__code__", None)
    for load, attribute in pairwise(dis.get_instructions(code) if names and code else ()):
        is_job = load.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and load.argval in names
        if is_job and attribute.opname in ("LOAD_ATTR", "LOAD_METHOD") and attribute.argval in ("commit", "checkpoint"):
            return str(attribute.argval)
    return None
