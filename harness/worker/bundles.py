"""In the worker's parent: messages of one job that wait for a free process go to it together, as a bundle.

A process that becomes free gets all that waits, up to `harness_bundle` messages, or as many as take 50 ms. There is no
timer: an idle worker sends a single message at once, and long jobs go alone. The child (`harness.worker.child_bundles`)
answers for what succeeded; that is acknowledged here. Each other message gets a request of its own (`JobRequest`).
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import Any

from billiard import forking_is_enabled
from billiard.exceptions import TimeLimitExceeded
from celery.backends.base import DisabledBackend
from celery.concurrency.prefork import TaskPool as PreforkPool
from celery.platforms import signals as signals_of_system
from celery.worker import state as worker_state
from celery.worker.request import TERM_SIGNAME
from celery.worker.state import revoked as revoked_ids
from celery.worker.state import task_accepted, task_ready, task_reserved
from kombu.utils.imports import symbol_by_name

from harness.brokers.connection import acknowledged_together
from harness.brokers.messages import as_bytes
from harness.core.failpoints import failpoint
from harness.core.failure import Kind
from harness.runtime import Runtime
from harness.worker import child_bundles
from harness.worker.child_bundles import BundledMessage, BundleReply, Progress
from harness.worker.monitoring import send_received, watches_tasks
from harness.worker.pauses import KNOWN
from harness.worker.request import JobRequest, drop_late_soft_limit, is_requested, kill

log = logging.getLogger("harness")

#: Seconds of work that a bundle may hold, by the jobs before it.
BUDGET = 0.05
#: Seconds after which the messages behind a slow job are given to other processes.
SLOW = 0.1
#: Seconds until the slot of a bundle is used again that nobody has heard of. Its process may still write there.
REST = 600.0
_free = deque(range(child_bundles.SLOTS))
_resting: deque[tuple[float, int]] = deque()


def _take_slot() -> int | None:
    while _resting and _resting[0][0] < time.monotonic():
        _free.append(_resting.popleft()[1])
    return _free.popleft() if _free else None


class Waiting:
    """A message that waits or is in a bundle, as Celery's state, `inspect` and `revoke` know it.

    Whatever else they ask for is that of its request, which is made then.
    """

    __slots__ = (
        "__weakref__",
        "_make",
        "_request",
        "acknowledged",
        "bundle",
        "eventer",
        "id",
        "message",
        "name",
        "on_ack",
        "task",
        "time_start",
        "worker_pid",
    )

    def __init__(self, message: Any, task: Any, on_ack: Any, make: Callable[[], JobRequest]) -> None:
        self.id: str = message.headers["id"]
        self.name, self.task, self.message, self.on_ack, self._make = task.name, task, message, on_ack, make
        self.acknowledged = False
        self.time_start: float | None = None
        self.worker_pid: int | None = None
        self.bundle: Bundle | None = None
        self.eventer: Any = None  # Celery puts a new one here after a lost connection
        self._request: JobRequest | None = None

    @property
    def request(self) -> JobRequest:
        """Made when somebody asks for it. Raises what is wrong with the message."""
        if self._request is None:
            self._request = self._make()
            self._request.eventer = self.eventer or self._request.eventer
        self._request.time_start, self._request.worker_pid = self.time_start, self.worker_pid
        return self._request

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.request, name)

    def info(self, safe: bool = False) -> dict[str, Any]:
        """For `inspect`: also of a message that can't be read."""
        try:
            return dict(self.request.info(safe))
        except Exception:
            return {"id": self.id, "name": self.name, "type": self.name, "args": "?", "kwargs": "?"}

    def terminate(self, pool: Any, signal: Any = None) -> None:
        """`revoke(terminate=True)`: kill its process, if that is at work on this one. Else it won't begin."""
        if self.bundle is not None and self.bundle.slot is not None:
            child_bundles.take_back(self.bundle.slot)  # first: now the process does not go on to another one
            if self.bundle.is_one_call:
                pool.terminate_job(self.bundle.pid, signals_of_system.signum(signal or TERM_SIGNAME))
            elif self.bundle.at_work is self:
                self.request.terminate(pool, signal)

    def cancel(self, pool: Any, signal: Any = None, emit_retry: bool = True) -> None:
        """At a cold shutdown, or after a lost connection: end its process. The broker delivers the message again."""
        if self.worker_pid is not None:
            pool.terminate_job(self.worker_pid, signals_of_system.signum(signal or TERM_SIGNAME))


class Bundle:
    """Messages that one process has got. `spare`: seconds that its time limits have more than those of one job."""

    __slots__ = ("began", "members", "pid", "slot", "spare", "started")

    def __init__(self, members: list[Waiting], slot: int) -> None:
        self.members, self.began = members, time.monotonic()
        self.slot: int | None = slot
        #: No job begins later than this after its bundle. So each has at least the time that its limits say.
        self.spare = child_bundles.LONGEST if len(members) > 1 else 0.0
        self.pid: int | None = None
        self.started = 0.0
        child_bundles.clear(slot)
        for one in members:
            one.bundle = self

    @property
    def progress(self) -> Progress:
        return Progress(0, 0) if self.slot is None else child_bundles.progress(self.slot)

    @property
    def at_work(self) -> Waiting | None:
        """The one that was begun last; None where none was."""
        begun = self.progress.begun
        return self.members[begun - 1] if 0 < begun <= len(self.members) else None

    @property
    def is_one_call(self) -> bool:
        """Is a handler at work that was called for several of them at once?"""
        begun, fenced = self.progress
        return begun > 1 and not fenced and self.members[0].task.spec.signature.several is not None

    def take_back(self) -> list[Waiting]:
        """Those that were not begun, and won't be."""
        begun = len(self.members) if self.slot is None else child_bundles.take_back(self.slot)
        self.members, taken = self.members[:begun], self.members[begun:]
        return taken

    def end(self) -> None:
        """Its process has replied, or is dead."""
        for one in self.members:
            one.bundle = None
        if self.slot is not None:
            _free.append(self.slot)
            self.slot = None

    def forget(self) -> None:
        """The pool has forgotten it, if no process had accepted it: then nobody will say that it has ended."""
        if self.pid is None and self.slot is not None:
            _resting.append((time.monotonic() + REST, self.slot))
            self.slot = None


class Bundler:
    """Of one job, for as long as the connection to the broker lasts."""

    def __init__(self, task: Any, consumer: Any, make_request: Callable[..., JobRequest], most: int) -> None:
        self.task, self.consumer, self.make_request, self.most = task, consumer, make_request, most
        self.waiting: deque[Waiting] = deque()
        #: Seconds that a job takes.
        self.pace = BUDGET
        self.is_open = True
        #: So many times it waits for a free process.
        self._asks = 0
        self._watches = False
        self._at_work: set[Bundle] = set()

    @classmethod
    def of(cls, task: Any, consumer: Any, make_request: Callable[..., JobRequest]) -> Bundler | None:
        """The bundler of a job; None where each of its messages has to go alone."""
        harness, controller = Runtime.of(consumer.app), consumer.controller
        if (
            harness.settings.bundle < 2
            or not isinstance(consumer.pool, PreforkPool)
            or getattr(controller, "_quick_acquire", None) is None
            or not forking_is_enabled()  # else parent and child share no memory
            or getattr(controller, "max_tasks_per_child", None)  # Celery counts what it gives to a process
            or symbol_by_name(task.Request) is not JobRequest
            or child_bundles.listens(task)
        ):
            return None
        return cls(task, consumer, make_request, task.spec.together or harness.settings.bundle)

    def takes(self, message: Any) -> bool:
        """May this message go with others?"""
        consumer, headers = self.consumer, message.headers
        ignored = self.task.ignore_result if (said := headers.get("ignore_result")) is None else said
        return (
            self.is_open
            and self.most > 0
            and child_bundles.is_light(headers, [self.task.time_limit, self.task.soft_time_limit])
            and isinstance(job_id := headers.get("id"), str)
            and job_id != ""
            and not message.delivery_info.get("redelivered")
            and (
                isinstance(self.task.backend, DisabledBackend)
                or (ignored and not self.task.store_errors_even_if_ignored)
            )
            and not KNOWN.any
            and (consumer.disable_rate_limits or not consumer.task_buckets[self.task.name])
        )

    def add(self, message: Any, on_ack: Any, on_reject: Any) -> None:
        """Have the message wait for a process; it may get one at once."""
        if watches_tasks(self.consumer.event_dispatcher, self.task):
            with contextlib.suppress(Exception):
                send_received(self.consumer.event_dispatcher, message.headers)
        one = Waiting(message, self.task, on_ack, lambda: self.make_request(message, None, on_ack, on_reject))
        task_reserved(one)
        self.waiting.append(one)
        self.consumer.prefetch.note(self.pace, self.most)
        self._ask()

    @property
    def _goes_on(self) -> bool:
        """Else the broker delivers again what is not acknowledged."""
        return self.is_open and not is_requested(worker_state.should_terminate)

    def close(self) -> None:
        """The connection is gone, or the worker ends: the broker delivers again what waits here."""
        self.is_open = False
        self.waiting.clear()
        for given in self._at_work:
            given.forget()

    # -- a process is free -----------------------------------------------------------------------------------------

    @property
    def _at_once(self) -> int:
        """How many may go together, by the jobs before them."""
        return max(1, min(self.most, int(BUDGET / self.pace)))

    def _ask(self) -> None:
        """Stand in line for a process, once for each bundle: so messages that go alone keep their place."""
        while self._asks * self._at_once < len(self.waiting):
            self._asks += 1
            self.consumer.controller._quick_acquire(self._give_out)

    def _give_out(self) -> None:
        """Called with a slot of the pool, which frees it when the process has replied."""
        self._asks -= 1
        if not self.waiting:  # another one has taken them; later, as the next in line may be in the same place
            self.consumer.call_soon(self.consumer.controller._quick_release)
            return
        most = self._at_once
        members: list[Waiting] = []
        while self.waiting and len(members) < most:
            one = self.waiting.popleft()
            if one.id in revoked_ids or KNOWN.any or not self.most:
                self._alone(one)
            else:
                members.append(one)
        slot = _take_slot() if members else None
        if slot is None:
            for one in members:
                self._alone(one)
        if slot is None or not self._submit(Bundle(members, slot)):
            self.consumer.controller._quick_release()
        self._ask()

    def _submit(self, given: Bundle) -> bool:
        members, task = given.members, self.task
        for one in members:
            failpoint("before_pool", one.id)
        try:
            result = self.consumer.pool.apply_async(
                child_bundles.run_bundle,
                args=(
                    task.name,
                    self.consumer.hostname,
                    [self._bundled(one) for one in members],
                    given.slot,
                    self._tells,
                ),
                accept_callback=lambda pid, at: self._accepted(given, pid, at),
                callback=lambda reply, **_: self._replied(given, reply),
                error_callback=lambda error, **_: self._died(given, error),
                timeout_callback=lambda soft, timeout: self._timed_out(given, soft, timeout),
                soft_timeout=self._limit("soft_timeout", task.soft_time_limit, given.spare),
                timeout=self._limit("timeout", task.time_limit, given.spare),
                correlation_id=members[0].id,
            )
            drop_late_soft_limit(result)
        except Exception:  # a header that can't be pickled, for example
            given.end()
            for one in members:
                self._alone(one)
            return False
        for one in members:
            failpoint("after_pool", one.id)
        self._at_work.add(given)
        # Those that share a transaction can't be taken out of it.
        if len(members) > 1 and not self._watches and not task.spec.together:
            self._watches = True
            self.consumer.timer.call_after(SLOW, self._look_for_slow)
        return True

    def _limit(self, name: str, own: float | None, spare: float) -> float | None:
        """The job's own time limit or that of the pool, with what a bundle has more."""
        limit: float | None = own or self.consumer.pool.options.get(name)
        return limit + spare if limit else None

    @property
    def _tells(self) -> bool:
        counts = Runtime.of(self.consumer.app).counts
        return counts is not None or watches_tasks(self.consumer.event_dispatcher, self.task)

    def _bundled(self, one: Waiting) -> BundledMessage:
        message, info = one.message, one.message.delivery_info
        body = getattr(message, "raw_body", None)
        return BundledMessage(
            as_bytes(message.body if body is None else body),
            message.content_type,
            message.content_encoding,
            message.headers,
            {name: value for name, value in message.properties.items() if name != "delivery_info"},
            self.consumer.queue_of(message),
            info.get("exchange") or "",
            info.get("routing_key") or "",
        )

    # -- the process replies, or dies ------------------------------------------------------------------------------

    def _accepted(self, given: Bundle, pid: int, accepted: float) -> None:
        given.pid, given.started = pid, time.time() - (time.monotonic() - accepted)
        self._has_begun(given, given.members[0])

    def _has_begun(self, given: Bundle, one: Waiting) -> None:
        """One of a bundle is at work: the others still wait."""
        if one.time_start is None:
            one.worker_pid, one.time_start = given.pid, given.started
            task_accepted(one)
            self._send_event("task-started", one)

    def _replied(self, given: Bundle, failed__reply__seconds: Any) -> None:
        _, reply, seconds = failed__reply__seconds
        members = self._end(given)
        if not isinstance(reply, BundleReply):
            log.error("a child replied without an outcome: %.500r", reply)
            self._count_and_run(members)
            return
        if reply.listened:
            log.info("%s: each job goes alone, as a signal, a hook or a tracer wants to see it", self.task.name)
            self.most = 0
        if reply.begun:
            pace = seconds / reply.begun
            # Up at once, down slowly: now and then one takes long, and the others should not wait behind it.
            self.pace = max(pace, self.pace + (pace - self.pace) / 4)
        for one in members[: reply.begun]:
            self._has_begun(given, one)
        self._settle(members, reply)
        done = set(reply.done)
        for place, one in enumerate(members[: reply.begun]):
            if place == reply.lost:
                self._count_and_run([one])
            elif place in reply.failed:
                task_ready(one)
                one.request.on_success((0, reply.failed[place], 0.0))
            elif place not in done:
                self._alone(one)
        self._wait_again(members[reply.begun :])

    def _settle(self, members: Sequence[Waiting], reply: BundleReply) -> None:
        """Acknowledge what is committed, and tell of it."""
        counts, done = Runtime.of(self.consumer.app).counts, []
        for place, told in zip_longest(reply.done, reply.told):
            if place >= len(members):
                continue  # it was begun as it was taken back: its message has gone on, and will be a duplicate
            done.append(one := members[place])
            task_ready(one, successful=True)
            if told is not None:
                times, delay, result = told
                if counts is not None:
                    counts.job(self.task.spec.consumer, one.id, "completed", "", times, delay)
                self._send_event("task-succeeded", one, result=result, runtime=sum(times))
            failpoint("before_ack", one.id)
        if not done:
            return
        if not self.consumer._maximum_prefetch_restored:
            # After a lost connection Celery takes fewer messages at first: each acknowledgement raises the number.
            for one in done:
                one.acknowledged = True
                one.on_ack(log, self.consumer.connection_errors)
            return
        try:
            with acknowledged_together(done[0].message.channel):
                for one in done:
                    one.acknowledged = True
                    one.message.ack_log_error(log, self.consumer.connection_errors)
        except Exception as error:  # of many types, as the channel or the connection is gone
            log.warning("messages could not be acknowledged, their connection is gone; they come again: %r", error)
        for one in done:
            failpoint("after_ack", one.id)

    def _died(self, given: Bundle, error: Any) -> None:
        """The one that was at work bears it, as a request of its own would. The others have lost nothing."""
        progress, members = given.progress, self._end(given)
        if not self._goes_on:
            self._wait_again(members)
            return
        begun = min(progress.begun, len(members))
        guilty = members[begun - 1] if begun else members[0]
        if (begun > 1 and progress.fenced < begun) or (not begun and len(members) > 1):
            # It may have been the COMMIT of the one before; or one that could not even be read. Nobody is blamed.
            guilty_alone: list[Waiting] = []
            suspects = members[: begun or len(members)]
            if isinstance(_behind(error), TimeLimitExceeded) and given.pid:
                kill(given.pid)
        else:
            begun = max(begun, 1)
            guilty_alone, suspects = [guilty], members[: begun - 1]  # these are committed: the fence will tell
        self._count_and_run(suspects)
        for one in guilty_alone:
            self._has_begun(given, one)
            if isinstance(limit := _behind(error), TimeLimitExceeded) and limit.args and given.spare:
                limit.args = (limit.args[0] - given.spare,)
            if (request := self._as_request(one)) is not None:
                request.on_failure(error)
        self._wait_again(members[len(suspects) + len(guilty_alone) :])

    def _count_and_run(self, members: Sequence[Waiting]) -> None:
        """Each may have killed its process, or broken its connection: it is counted before it runs again."""
        for one in members:
            one.message.delivery_info["redelivered"] = True
            self._alone(one)

    def _end(self, given: Bundle) -> list[Waiting]:
        self._at_work.discard(given)
        given.end()
        return given.members

    def _timed_out(self, given: Bundle, soft: bool, timeout: float) -> None:
        if soft:
            one = given.at_work or given.members[0]
            log.warning("soft time limit (%ss) exceeded for %s[%s]", timeout - given.spare, one.name, one.id)

    def _look_for_slow(self) -> None:
        """Other processes get the messages that wait behind a slow job."""
        now, self._watches = time.monotonic(), False
        for given in [*self._at_work]:
            if (one := given.at_work) is not None:
                self._has_begun(given, one)
            if len(given.members) > 1:
                if one is not None and now - given.began >= SLOW:
                    self._wait_again(given.take_back())
                else:
                    self._watches = True
        if self._watches:
            self.consumer.timer.call_after(SLOW, self._look_for_slow)

    def _wait_again(self, untouched: Sequence[Waiting]) -> None:
        """These come first: they have waited longest."""
        for one in untouched:
            one.bundle, one.time_start, one.worker_pid = None, None, None
            if self._goes_on:
                worker_state.active_requests.discard(one)
            else:
                task_ready(one)
        if self._goes_on:
            self.waiting.extendleft(reversed(untouched))
            self._ask()

    def _alone(self, one: Waiting) -> None:
        """Give the message a request of its own."""
        one.worker_pid = one.time_start = None
        if (request := self._as_request(one)) is not None:
            self.consumer.on_task_request(request)

    def _as_request(self, one: Waiting) -> JobRequest | None:
        """Put the message's request in its place. None where the message comes again, or can't be read."""
        task_ready(one)
        if not self._goes_on:
            return None
        try:
            request = one.request
        except Exception as error:
            self.consumer.record(one.message, Kind.undecodable, error)
            return None
        task_reserved(request)
        return request

    def _send_event(self, kind: str, one: Waiting, **fields: Any) -> None:
        eventer = self.consumer.event_dispatcher
        if watches_tasks(eventer, self.task):
            with contextlib.suppress(Exception):
                eventer.send(kind, uuid=one.id, **fields)


def _behind(error: Any) -> Any:
    """The exception in what the pool says of a dead process."""
    exception = getattr(error, "exception", error)
    return getattr(exception, "exc", exception)
