"""Postpone a session's `after_commit` listeners until the job has committed."""

from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from sqlalchemy.orm import Session

from harness.transaction.before_commit import is_ours
from harness.transaction.emulation.queued_work import CommittedQueues
from harness.transaction.guesses import Snapshot


def defer_after_commit(
    session: Session,
    queue: list[Callable[[], object]],
    closures: list[Snapshot],
    on_event: Callable[[Session], None] | None = None,
) -> Callable[[], None]:
    """Queue the session's `after_commit` events instead of firing them. Return a function that undoes this.

    `closures` receives the listeners' snapshots, which have to be settled before the queue runs. `on_event` is
    called in their place, when the session's objects have yet to expire.
    """
    dispatch: Any = session.dispatch
    listeners = dispatch.after_commit.for_modify(dispatch)
    dispatch.after_commit = _DeferredEvent(listeners, queue, closures, on_event)
    return lambda: setattr(dispatch, "after_commit", listeners)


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
    _queues: CommittedQueues = field(default_factory=CommittedQueues)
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
            show = partial(self._queues.show, session, is_first=not self._queues.is_waiting)
            self._queues.record(session)
            calls = [show, *calls, partial(self._queues.finish, session)]
        self._queue.extend(calls)

    def _bind(self, listener: Callable[..., object], context: Context) -> Callable[..., object]:
        if is_ours(listener):
            return partial(context.run, listener)
        snapshot = Snapshot(listener)
        snapshot.take(context, self._closures[-1].recorded if self._closures else None)
        self._closures.append(snapshot)
        return snapshot

    def note_rollback(self, session: Session) -> None:
        """Record that the session may have rolled back, and called its listeners for that."""
        self._queues.note_rollback(session)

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
