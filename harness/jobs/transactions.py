"""Choose a job's transaction from its handler: the type of its session, and whether it is a coroutine."""

import dis
import inspect
from functools import partial
from itertools import pairwise
from typing import Annotated, Any, get_args, get_origin

from celery import Task

from harness.arguments.validation import Signature
from harness.core.errors import ConfigError, SignatureError, UsageError
from harness.db.session import WorkSession
from harness.jobs.send.sending import capture_on_commit
from harness.runtime import JobBase


def check_transaction_options(job: type[JobBase], signature: Signature, *, atomic: bool) -> None:
    """Raise UsageError for options and parameters that cannot work together."""
    takes_async_session = hasattr(get_session_type(signature), "sync_session_class")
    if takes_async_session and not is_async(job):
        raise SignatureError(f"{job.name} takes an AsyncSession, so it must be an async def function.")
    shared = job.together is not None or signature.batch_parameter is not None
    if not atomic or (not shared and job.effects != "external"):
        return
    other = "together= or Batch" if shared else 'effects="external"'
    if method := find_early_commit(job, signature, ("commit", "checkpoint")):
        raise UsageError(f"{job.name}: job.{method}() cannot be combined with {other}.")


def build_spec_fields(task: JobBase) -> dict[str, Any]:
    """Return the transaction's fields of a `JobSpec`. Raises ConfigError if the settings cannot supply its session."""
    job = type(task)
    signature = task.signature_of_handler
    adapters = task.harness.adapters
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
        "session_type": session_type,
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


def find_early_commit(job: type[Task], signature: Signature, methods: tuple[str, ...]) -> str | None:
    """Return the first of `methods` that the handler's own code calls on its `Job`."""
    names = {name for name, key in signature.injected.items() if key == "job"}
    code = getattr(inspect.unwrap(job.run), "__code__", None)
    for load, attribute in pairwise(dis.get_instructions(code) if names and code else ()):
        is_job = load.opname.startswith(("LOAD_FAST", "LOAD_DEREF")) and load.argval in names
        if is_job and attribute.opname == "LOAD_ATTR" and attribute.argval in methods:
            return str(attribute.argval)
    return None
