"""Postpone a session's `after_commit` listeners until the job has committed."""

from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from sqlalchemy.orm import Session

from harness.db.listeners import add_listener
from harness.transaction.before_commit import is_ours
from harness.transaction.emulation.queued_work import CommittedQueues
from harness.transaction.guesses import Snapshot

_AMBIGUOUS = (
    "removed items from the session's queue {!r} after a rollback, and committed it with items that equal earlier "
    "ones. In a job the after_commit listeners run at the end, so they might miss the new items. Empty the queue in an "
    "after_rollback listener, or pass atomic=False."
)


def defer_after_commit(
    session: Session,
    queue: list[Callable[[], object]],
    closures: list[Snapshot],
    on_event: Callable[[Session], None] | None = None,
    report: Callable[[str], object] | None = None,
) -> Callable[[], None]:
    """Queue the session's `after_commit` events instead of firing them. Return a function that undoes this.

    `closures` receives the listeners' snapshots, which have to be settled before the queue runs. `on_event` is
    called in their place, when the session's objects have yet to expire. `report` fails the job, and is needed if
    the session can roll back.
    """
    dispatch: Any = session.dispatch
    listeners = dispatch.after_commit.for_modify(dispatch)
    deferred = dispatch.after_commit = _DeferredEvent(listeners, queue, closures, on_event, report)

    def undo() -> None:
        dispatch.after_commit = listeners
        if deferred.queues is not None:
            deferred.queues.stop(session)

    return undo


def get_queues(session: Session) -> CommittedQueues | None:
    """Return what follows a session's queues, if it has committed for the application's listeners in this job."""
    dispatch: Any = session.dispatch
    return dispatch.after_commit.queues if type(dispatch.after_commit) is _DeferredEvent else None


def _note_rollback(session: Session, _previous: object) -> None:
    if queues := get_queues(session):
        queues.note_rollback(session)


@dataclass(eq=False, repr=False)
class _DeferredEvent:
    """Replaces a listener collection, because SQLAlchemy has no hook for postponing an event.

    By the time the listeners run, the session may be closed and its objects expired. They get back what they would
    have seen: context variables, loaded attributes, and the collections that other listeners stored on the session.
    """

    _listeners: Any
    _queue: list[Callable[[], object]]
    _closures: list[Snapshot]
    _on_event: Callable[[Session], None] | None
    _report: Callable[[str], object] | None
    queues: CommittedQueues | None = None
    #: For each queued event, the `__dict__` of every loaded object and a copy of it.
    _snapshots: deque[list[tuple[Any, Any]]] = field(default_factory=deque)
    _filled: dict[tuple[int, str], Any] = field(default_factory=dict)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._listeners, name)

    def __call__(self, session: Session) -> None:
        if self._on_event is not None:
            self._on_event(session)
        loaded = []
        if has_listeners := not all(map(is_ours, self._listeners)):
            states = session.identity_map.all_states() if session.expire_on_commit else []
            loaded = [(state.dict, dict(state.dict)) for state in states if not state.expired]
        elif not session.info:
            return  # the harness's own listeners have nothing to do
        context = copy_context()
        calls: list[Callable[[], object]] = [
            partial(self._bind(listener, context), session) for listener in self._listeners
        ]
        if loaded:
            self._snapshots.append(loaded)
            calls = [self._load, *calls, self._unload]
        if has_listeners:
            queues = self.queues = self.queues or CommittedQueues()
            show = partial(queues.show, session, is_first=not queues.is_waiting)
            self._record(queues, session)
            calls = [show, *calls, partial(queues.finish, session)]
        self._queue.extend(calls)

    def _bind(self, listener: Callable[..., object], context: Context) -> Callable[..., object]:
        if is_ours(listener):
            return partial(context.run, listener)
        snapshot = Snapshot(listener)
        snapshot.take(context, self._closures[-1].recorded if self._closures else None)
        self._closures.append(snapshot)
        return snapshot

    def _record(self, queues: CommittedQueues, session: Session) -> None:
        for key in queues.record(session):
            if self._report is not None:
                self._report(_AMBIGUOUS.format(key))
        if queues.has_entries:  # this event follows a rollback of any spelling, and its other listeners
            add_listener(session, "after_soft_rollback", _note_rollback)

    def _load(self) -> None:
        """Fill in expired attributes. The first event includes later ones, whose objects a listener may also hold."""
        for loaded in [self._snapshots[0]] if self._filled else reversed(self._snapshots):
            for attributes, values in loaded:
                for name, value in values.items():
                    if name not in attributes or (id(attributes), name) in self._filled:
                        attributes[name] = value
                        self._filled[id(attributes), name] = attributes

    def _unload(self) -> None:
        self._snapshots.popleft()
        while self._filled and not self._snapshots:
            (_, name), attributes = self._filled.popitem()
            attributes.pop(name, None)
