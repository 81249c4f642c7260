"""Celery's canvas, where jobs need it to behave otherwise: a chain that is sent again, and `map`, `starmap`, `chunks`.

Begin with `spread` for the latter.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from celery import Task, canvas
from celery.backends.base import DisabledBackend
from celery.canvas import Signature, chord, group, maybe_signature, signature
from celery.utils.functional import _regen
from kombu.utils.uuid import uuid

from harness.brokers.arguments import CALLS
from harness.brokers.messages import TENANT
from harness.canvas.step import name_steps
from harness.core.errors import Permanent
from harness.runtime import Runtime

# Celery writes the id of the last step into the chain that it sends, and takes it from there at each further sending.
# The last step would then be a duplicate of the first one's. Only an id that somebody gave may have that meaning.


def _copy_of(chain: Any) -> Any:
    """The chain with options of its own. Its steps are the same: Celery copies those itself."""
    copy = dict.__new__(type(chain))
    copy.update(chain, kwargs=dict(chain.kwargs), options=dict(chain.options))
    vars(copy).update(vars(chain))
    return copy


def _sends_a_copy(run: Callable[..., Any]) -> Callable[..., Any]:
    """Celery's `chain.run`, which now leaves the chain as it was."""

    @functools.wraps(run)
    def run_copy(chain: Any, /, *args: Any, **kwargs: Any) -> Any:
        return run(_copy_of(chain), *args, **kwargs)

    return run_copy


def _names_last_step(apply: Callable[..., Any]) -> Callable[..., Any]:
    """Celery's `chain.apply`, which gives the id of the chain to each step; now to the last one, as if it were sent."""

    @functools.wraps(apply)
    def apply_copy(chain: Any, /, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        copy = _copy_of(chain)
        ids = options.pop("task_id", None), copy.options.pop("task_id", None)
        if any(ids) and copy.tasks:
            last = maybe_signature(copy.tasks[-1], app=copy.app, clone=True)
            last.options.setdefault("task_id", ids[0] or ids[1])
            copy.tasks = [*copy.tasks[:-1], last]
        return apply(copy, args, kwargs, **options)

    return apply_copy


def _takes_a_clone(method: Callable[..., Any]) -> Callable[..., Any]:
    """Celery's `add_to_chord`, which gives an id to the signature that it sends. The caller may send that again."""

    @functools.wraps(method)
    def with_clone(task: Any, sig: Any, *args: Any, **kwargs: Any) -> Any:
        return method(task, sig.clone(), *args, **kwargs)

    return with_clone


# Chains and tasks are made in many places, and of these very classes. No subclass, setting or signal gets between.
canvas._chain.run = _sends_a_copy(canvas._chain.run)
canvas._chain.apply = _names_last_step(canvas._chain.apply)
Task.add_to_chord = _takes_a_clone(Task.add_to_chord)


# `freeze()` writes ids into a canvas, so that its result is known before it is sent. They are good for one sending: the
# next one gets new ids. After a sending that has failed they stay, because a part of it may have gone out.


class _MadeId(str):
    """An id that Celery made in this process. A message, a pickle and a database have it as any other text."""

    sent = False

    def __deepcopy__(self, _: Any) -> "_MadeId":
        return self

    def __reduce__(self) -> Any:
        return str, (str(self),)


def _frozen(step: Any) -> Iterator[dict[str, Any]]:
    """The options with such an id: those of a signature, its members, its body and its links."""
    if isinstance(step, (list, tuple)):
        for one in step:
            yield from _frozen(one)
    elif isinstance(step, dict):
        options, parts = step.get("options") or {}, step["kwargs"] if step.get("subtask_type") else {}
        if made := isinstance(options.get("task_id"), _MadeId):
            yield options
        for inner in (*map(options.get, ("link", "link_error")), *map(parts.get, ("tasks", "header", "body"))):
            if made or not isinstance(inner, _regen):  # a generator stays one until Celery asks it for the members
                yield from _frozen(inner)


#: Celery sends the parts of a canvas by the same methods. They keep their ids meanwhile.
_SENDING: ContextVar[bool] = ContextVar("harness_sending_canvas", default=False)


def _freezes_once(send: Callable[..., Any]) -> Callable[..., Any]:
    """`apply_async` or `apply` of a signature, which now takes the ids of an earlier sending out of it."""

    @functools.wraps(send)
    def send_anew(canvas: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _SENDING.get():
            return send(canvas, *args, **kwargs)
        for options in list(_frozen(canvas)):
            if getattr(options.get("task_id"), "sent", False):  # a signature may stand in several places
                options.pop("task_id", None)
        token = _SENDING.set(True)
        try:
            result = send(canvas, *args, **kwargs)
        finally:
            _SENDING.reset(token)
        for options in _frozen(canvas):
            options["task_id"].sent = True
        return result

    return send_anew


canvas.uuid = lambda: _MadeId(uuid())
with suppress(ImportError):  # kombu can do without it
    import yaml  # type: ignore[import-untyped]

    yaml.SafeDumper.add_representer(_MadeId, yaml.representer.SafeRepresenter.represent_str)
for _kind in (Signature, canvas._basemap, canvas._chain, group, canvas._chord):
    for _name in {"apply_async", "apply"} & vars(_kind).keys():
        setattr(_kind, _name, _freezes_once(vars(_kind)[_name]))


# Celery's tasks behind `map`, `starmap` and `chunks` call the mapped task for each item, in their own process: a job's
# handler without its fence. A worker makes a job of such a message, whose next steps are the items.


#: The job that sends the items, and the one that gets their results. Both have the id of the message.
MAP, RESULTS = "harness.map", "harness.results"
OWN_JOBS = frozenset((MAP, RESULTS))
#: What a message has behind its job, and the option of a signature for it.
_NEXT_STEPS = {"callbacks": "link", "chain": "chain", "chord": "chord"}
Payload = tuple[tuple[()], dict[str, Any], dict[str, Any]]


def spread(app: Any, headers: Mapping[str, Any], received: Any, queue: str) -> tuple[dict[str, Any], Payload] | None:
    """Headers and payload of `harness.map`, made of a message of `celery.map` or `celery.starmap`.

    None for one that maps a plain task. The next step of `harness.map` is a chord. Each item is a job whose id
    follows from the message's id and the item's position. The body has the message's id and next steps, and its result
    is the list that Celery's task would return. Where nobody asks for results a group will do.
    """
    args, kwargs, embed = received
    mapped, items = _parameters(*args, **kwargs)
    task, embed = mapped["task"] if isinstance(mapped, Mapping) else mapped, embed or {}
    if not getattr(app.tasks.get(task), "is_job", task not in app.tasks):
        return None
    options: dict[str, Any] = {"app": app, "queue": queue}
    if TENANT in headers:
        options["headers"] = {TENANT: headers[TENANT]}
    call = CALLS[headers["task"]]
    jobs = [Signature(task, tuple(call(item)), immutable=True, **options) for item in items]
    next_steps = {option: embed[name] for name, option in _NEXT_STEPS.items() if embed.get(name)}
    if next_steps or (_counts_chords(app.backend) and not headers.get("ignore_result")):
        place = {"task_id": headers["id"], "group_id": headers.get("group"), "group_index": headers.get("group_index")}
        place = {name: value for name, value in place.items() if value is not None}
        body = Signature(RESULTS, link_error=embed.get("errbacks") or [], **options, **place, **next_steps)
        step: Signature = chord(jobs, body, app=app, immutable=True)
    else:
        step = group(jobs, app=app)
    arguments = {"task": task, "items": items, "joined": bool(next_steps)}
    # Chain and chord stay, to be failed with a message that is dead. `succeed` leaves them to the body.
    payload = (), arguments, {**embed, "callbacks": [step]}
    return {**headers, "task": MAP, "ignore_result": True}, payload


def _counts_chords(backend: Any) -> bool:
    """Can chords be joined there? Not without a result backend, nor with `rpc://`."""
    try:
        backend.ensure_chords_allowed()
    except NotImplementedError:
        return False
    return not isinstance(backend, DisabledBackend)


def _parameters(task: Any, it: Any) -> tuple[Any, list[Any]]:
    """Those of Celery's two tasks, by whatever names or positions."""
    return task, list(it)


def install_map(harness: Runtime, base: type) -> None:
    """Add the two jobs to the app, and have `map` and `starmap` run each item as a job in eager mode as well."""
    app = harness.app

    @app.task(name=MAP, base=base, shared=False, ignore_result=True, store_errors_even_if_ignored=True)  # type: ignore[untyped-decorator]
    def map_job(task: str, items: list[Any], joined: bool) -> None:
        """Its next steps are the items. `joined`: what comes after those takes all their results."""
        if joined and not _counts_chords(app.backend):
            raise Permanent(
                f"What comes after the map of {task} takes all results: set result_backend, then replay this."
            )

    @app.task(name=RESULTS, base=base, shared=False)  # type: ignore[untyped-decorator]
    def results(results: list[Any]) -> list[Any]:
        return results

    def wrap(sender: Any = None, **_: Any) -> None:
        for name, call in CALLS.items():
            if (task := app.tasks.get(name)) is not None and not isinstance(task.run, functools.partial):
                task.run = functools.partial(_apply_each, task, task.run, call)

    app.on_after_finalize.connect(wrap, weak=False)
    if app.finalized:
        wrap()


def _apply_each(outer: Any, usual: Callable[..., Any], call: Callable[[Any], Iterable[Any]], task: Any, it: Any) -> Any:
    """Celery's task, called eagerly: a worker gets `harness.map` in its place."""
    mapped = signature(task, app=outer.app)
    if not getattr(mapped.type, "is_job", False):
        return usual(task, it)
    steps = [Signature(mapped.type, tuple(call(item)), app=outer.app) for item in it]
    for position, step in enumerate(steps):
        name_steps(step, outer.request.id, position)
    return [step.apply(throw=True).get(disable_sync_subtasks=False) for step in steps]
