"""The patches of Celery's canvas classes.

Celery writes generated task IDs into a canvas and reuses them when the same object is sent again. The fence would
discard that second send as a duplicate, so these patches give each send new IDs. IDs chosen by the caller are kept.
Celery instantiates its canvas classes directly, so no subclass, setting or signal can do this.

A job's generated ID is also time-ordered, because random IDs make each fence rewrite a different page of the index.

Nothing is patched until `install` is called, and each patch calls straight through for other apps.
"""

import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from celery import Celery, Task, canvas, current_app, current_task
from celery.utils.functional import _regen

from harness.arguments.marks import MarkedDict, MarkedList
from harness.brokers.postgresql import is_postgresql
from harness.canvas.later_steps import GeneratedId, copy_canvas, has_later_steps_to_name, name_later_steps
from harness.core.forks import PerProcess
from harness.core.ids import ordered_id
from harness.core.job_ids import normalize_id, normalize_task_id
lazy from harness.arguments.hints import read_signature  # it loads pydantic, as only a job's producer does
lazy from harness.brokers.group_batch import batch, may_batch  # only for this transport
lazy from harness.canvas.chord_marks import with_marks_from_plain_task  # only a worker needs it

Method = Callable[..., Any]

_apps: WeakSet[Celery] = WeakSet()
_lock = PerProcess(threading.Lock)
#: True while a patched method runs, so that the IDs it generates are marked.
_MARK_IDS: ContextVar[bool] = ContextVar("harness_mark_ids", default=False)
#: True while a canvas is being sent. Its parts pass through the same methods and must keep their IDs.
_SENDING: ContextVar[bool] = ContextVar("harness_sending_canvas", default=False)


def install(app: Celery) -> None:
    """Enable the patches for `app`. Idempotent."""
    with _lock.get():
        _patch_celery()
        _apps.add(_unwrap(app))


def is_installed(app: Celery) -> bool:
    """Return whether the patches are enabled for `app`."""
    return app in _apps


@functools.cache
def _patch_celery() -> None:
    _patch(canvas._chain, "run", _run_chain)
    _patch(canvas._chain, "apply", _apply_chain)
    _patch(canvas._chain, "prepare_steps", _prepare_steps)
    _patch(canvas._chord, "run", _run_chord)
    _patch(Task, "add_to_chord", _add_to_chord)
    for cls in (canvas.Signature, canvas._basemap, canvas._chain, canvas.group, canvas._chord):
        for name, patch in (("apply_async", _send), ("apply", _send), ("freeze", _freeze)):
            if name in vars(cls):
                _patch(cls, name, patch)
    _patch(canvas.group, "_apply_tasks", _apply_in_batches)
    uuid = canvas.uuid
    canvas.uuid = lambda: GeneratedId(uuid()) if _MARK_IDS.get() else uuid()
    with suppress(ImportError):  # kombu's YAML serializer is optional
        import yaml

        yaml.SafeDumper.add_representer(GeneratedId, yaml.representer.SafeRepresenter.represent_str)
        yaml.SafeDumper.add_representer(MarkedDict, yaml.representer.SafeRepresenter.represent_dict)
        yaml.SafeDumper.add_representer(MarkedList, yaml.representer.SafeRepresenter.represent_list)


def _patch(cls: type, name: str, patch: Method) -> None:
    """Route a method through `patch(original, self, ...)` for objects of an enabled app."""
    original = vars(cls)[name]

    @functools.wraps(original)
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _unwrap(_find_app(self) or current_app) not in _apps:
            return original(self, *args, **kwargs)
        with _MARK_IDS.set(True):
            return patch(original, self, *args, **kwargs)

    setattr(cls, name, method)


def _find_app(subject: Any) -> Any:
    """Return the app of a task or canvas, or None. Avoids `Signature.app`, which caches its answer."""
    if (app := getattr(subject, "_app", None)) is not None:
        return app
    if isinstance(subject, (canvas._chain, canvas.group, canvas._chord)):
        members = subject.tasks
        first = members if isinstance(members, dict) else next(iter(members), None)
        return _find_app(first) or _find_app(subject.kwargs.get("body"))
    return getattr(getattr(subject, "_type", None), "app", None)


def _unwrap(app: Any) -> Any:
    return app._get_current_object() if hasattr(app, "_get_current_object") else app


def _run_chain(run: Method, chain: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Send a copy, because Celery stores the last step's ID in the chain."""
    return run(_copy_chain(chain), *args, **kwargs)


def _prepare_steps(prepare: Method, chain: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Derive the IDs of the later steps before Celery gives them random ones."""
    app = _find_app(chain) or current_app
    if not has_later_steps_to_name(app, list(chain.tasks)):
        return prepare(chain, *args, **kwargs)
    call = read_signature(prepare).bind(chain, *args, **kwargs)
    if call.arguments.get("clone", True):  # otherwise the chain is being frozen, and keeps its IDs
        call.arguments["tasks"] = copy_canvas(app, call.arguments["tasks"])
    name_later_steps(app, call.arguments["tasks"], is_last_named=bool(call.arguments.get("last_task_id")))
    return prepare(*call.args, **call.kwargs)


def _run_chord(run: Method, chord: Any, /, header: Any, body: Any, *args: Any, **kwargs: Any) -> Any:
    """Derive the IDs of a chord's body from those of its header."""
    app = _find_app(chord) or current_app
    if has_later_steps_to_name(app, [header, body]):
        body = copy_canvas(app, body)
        name_later_steps(app, [header, body], is_last_named=bool(kwargs.get("task_id")))
    return run(chord, header, body, *args, **kwargs)


def _apply_chain(apply: Method, chain: Any, /, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
    """Give an eager chain's ID to its last step only, as sending does. Celery gives it to every step."""
    copy = _copy_chain(chain)
    ids = options.pop("task_id", None), copy.options.pop("task_id", None)
    if any(ids) and copy.tasks:
        last = canvas.maybe_signature(copy.tasks[-1], app=copy.app, clone=True)
        last.options.setdefault("task_id", ids[0] or ids[1])
        copy.tasks = [*copy.tasks[:-1], last]
    return apply(copy, args, kwargs, **options)


def _copy_chain(chain: Any) -> Any:
    """Copy a chain's options but not its steps, which Celery clones itself."""
    copy = dict.__new__(type(chain))
    copy.update(chain, kwargs=dict(chain.kwargs), options=dict(chain.options))
    vars(copy).update(vars(chain))
    return copy


def _add_to_chord(add: Method, task: Any, /, sig: Any, *args: Any, **kwargs: Any) -> Any:
    """Add a clone, because Celery stores an ID in the signature."""
    return add(task, sig.clone(), *args, **kwargs)


def _apply_in_batches(
    apply: Method, group: Any, /, tasks: Any, producer: Any = None, app: Any = None, *args: Any, **kwargs: Any
) -> Any:
    """Store a group's messages together."""
    app = app or group.app
    if not is_postgresql(app.conf):
        return apply(group, tasks, producer, app, *args, **kwargs)
    with app.producer_or_acquire(producer) as acquired, batch(acquired) if may_batch(app, acquired) else nullcontext():
        return iter([*apply(group, tasks, acquired, app, *args, **kwargs)])


def _freeze(freeze: Method, signature: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Freeze as usual, but give a job a time-ordered ID. `_patch` marks the IDs that Celery generates."""
    if _is_job(_find_app(signature) or current_app, signature.task):
        given = args[0] if args else kwargs.get("_id")
        signature.options.setdefault("task_id", given if normalize_id(given) else GeneratedId(ordered_id()))
        normalize_task_id(signature.options)
    return freeze(signature, *args, **kwargs)


def _is_job(app: Any, name: str) -> bool:
    return getattr(app._tasks.get(name), "is_job", False)  # `app.tasks` would finalize the app


def _send(send: Method, signature: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Drop generated IDs that an earlier send used. A failed send keeps its IDs: part of it may have been published."""
    if _SENDING.get():
        return send(signature, *args, **kwargs)
    if kwargs.get("task_id") == 0 and _ends_with_job(signature):  # Celery takes 0 for a missing ID
        kwargs["task_id"] = normalize_id(kwargs["task_id"])
    if args and current_task:
        args = (with_marks_from_plain_task(current_task, signature, args[0]), *args[1:])
    for options in list(_options_with_generated_id(signature)):
        if getattr(options.get("task_id"), "sent", False):  # one signature can appear several times
            options.pop("task_id", None)
    with _SENDING.set(True):
        result = send(signature, *args, **kwargs)
    for options in _options_with_generated_id(signature):
        options["task_id"].sent = True
    return result


def _ends_with_job(signature: Any) -> bool:
    """Return whether the task that takes the ID of a chain or chord is a job."""
    if isinstance(signature, canvas._chord):
        return _ends_with_job(signature.body)
    if isinstance(signature, canvas._chain):
        return bool(signature.tasks) and _ends_with_job(signature.tasks[-1])
    return isinstance(signature, dict) and _is_job(_find_app(signature) or current_app, signature["task"])


def _options_with_generated_id(step: Any) -> Iterator[dict[str, Any]]:
    """Yield the options that hold a generated ID, from a signature and its members, body and links."""
    if isinstance(step, (list, tuple)):
        for member in step:
            yield from _options_with_generated_id(member)
    elif isinstance(step, dict):
        options = step.get("options") or {}
        parts = step["kwargs"] if step.get("subtask_type") else {}
        if generated := isinstance(options.get("task_id"), GeneratedId):
            yield options
        for inner in (*map(options.get, ("link", "link_error")), *map(parts.get, ("tasks", "header", "body"))):
            if generated or not isinstance(inner, _regen):  # leave a lazy group unevaluated
                yield from _options_with_generated_id(inner)
