"""The reference model: the rows and outcome that each transaction must produce.

A world holds the committed state of all jobs in an example. Each method of `Model` models one operation as a sequence
of transactions, any of which a fault can hit.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from tests.campaigns.state_machine.world import (
    EXHAUSTED,
    FENCE_TTL,
    LATER,
    LEASE,
    LETTER_TTL,
    LIMITS,
    LONGEST_LEASE,
    NON_RETRYABLE,
    NOT_READY_DEADLINE,
    NOT_READY_WAIT,
    SOON,
    TRIES,
    WAIT,
    Fence,
    Key,
    Letter,
    Row,
    Sent,
    World,
    get_limits,
)


class Crashed(BaseException):
    """The process crashed."""


class Unavailable(Exception):
    """The database is unavailable."""


class LostInHandler(Unavailable):
    """The connection was lost in the handler."""


class Busy(Exception):
    """Waiting for the fence timed out."""


class NotOurs(Exception):
    """Another delivery owns the fence or the row."""


class NotRelayed(Exception):
    """The message has relay headers, but the job has no record."""


class Conflict(Exception):
    """The ID was already used with different arguments."""


class Failed(Exception):
    """The attempt failed with an error of this `kind`."""

    def __init__(self, kind: str) -> None:
        super().__init__(kind)
        self.kind = kind


class Rejected(Exception):
    """An operation was rejected. The message is the name of the harness's exception."""


@dataclass
class Fault:
    """A fault in transaction number `at`. `kind` is die, lose (not committed) or unanswered (committed)."""

    kind: str
    at: int
    in_handler: bool = False
    fired: bool = False


@dataclass
class Hold:
    """The locks of a running delivery. `inserted` means that its fence is new and not yet visible."""

    key: Key
    inserted: bool
    generation: int | None


Result = tuple[Any, ...]


@dataclass
class _Step:
    """A delivery's state between two steps."""

    sent: Sent
    #: The connection broke in the handler. The next count adds that to the row's failures.
    lost: bool = False


class Model:
    """Applies the harness's operations to one `World`."""

    def __init__(self, world: World, fault: Fault | None = None, hold: Hold | None = None) -> None:
        self.world, self.fault, self.hold = world, fault, hold
        self.transactions = 0
        #: Whether the delivery has called its handler, which it never does twice.
        self.has_run = False

    # Transactions

    def tx(self, act: Callable[[], Result], *, works: bool = False) -> Result:
        """Apply `act` atomically, injecting the fault if it is due."""
        fault = self.fault if self.fault is not None and self.fault.at == self.transactions else None
        self.transactions += 1
        before = self.world.copy()
        if fault is not None and (works or not fault.in_handler):
            fault.fired = True
            if fault.kind == "die":
                raise Crashed
            if fault.kind == "lose":
                raise LostInHandler if fault.in_handler else Unavailable
        try:
            result = act()
        except BaseException:
            self.world.__dict__.update(before.__dict__)
            raise
        if fault is not None and fault.fired:
            raise LostInHandler if works else Unavailable
        return result

    # Rows

    def take(self, sent: Sent, state: str) -> bool:
        key, relayed = sent.key, sent.generation is not None
        if self.hold is not None and self.hold.key == key:
            raise Busy
        fence = self.world.fences.get(key)
        if fence is None or (relayed and fence.state == "waiting"):
            first = sent.content if fence is None or fence.content is None else fence.content
            self.world.fences[key] = Fence(state, self.world.now, first, get_limits(key.consumer).remember)
            return True
        return False

    # Conflicts

    def check(self, sent: Sent, fence: Fence) -> None:
        """Raise Conflict if the delivery's payload differs from the job's."""
        known = fence.content
        if known is None and fence.state == "dead":
            number = self.world.open_letter(sent.key)
            known = None if number is None else self.world.letters[number].content
        elif known is None and sent.key in self.world.rows:
            known = self.world.rows[sent.key].content
        if known is not None and known != sent.content:
            raise Conflict

    def write_conflict(self, key: Key, content: int) -> None:
        """Write a conflict's dead letter, unless it exists."""
        own = key.conflict_key(content)
        if own not in self.world.fences:
            self.world.fences[own] = Fence("dead", self.world.now, content)
            self.world.letters.append(Letter(own, content, "conflict", 0, 1, 1, audit=["dead_lettered"]))

    def evict(self, key: Key, content: int) -> bool:
        """Turn a row with a different payload into a dead letter."""
        row = self.world.rows.get(key)
        if row is None or row.content == content:
            return False
        self.write_conflict(key, row.content)
        self.remove_row(key)
        return True

    def remove_row(self, key: Key) -> None:
        self.supersede(self.world.rows.pop(key).letter)

    def supersede(self, number: int | None) -> None:
        if number is not None and self.world.letters[number].is_open:
            closed = self.world.letters[number]
            closed.status, closed.resolved = "replayed", self.world.now
            closed.lineage.append("superseded")
            closed.audit.append("superseded")

    def conflict(self, sent: Sent) -> Result:
        """Record a conflicting delivery."""
        new = sent.key.conflict_key(sent.content) not in self.world.fences
        self.write_conflict(sent.key, sent.content)
        row = self.world.rows.get(sent.key)
        if row is not None and row.generation == sent.generation and row.content == sent.content:
            self.remove_row(sent.key)
        return ("dead", "conflict", 0) if new else ("conflict again",)

    def row_of(self, sent: Sent, generation: int | None) -> Row | None:
        row = self.world.rows.get(sent.key)
        return row if row is not None and row.generation == generation else None

    def settle(self, sent: Sent) -> Result:
        world, key = self.world, sent.key
        fence = world.fences.get(key)
        if self.hold is not None and self.hold.key == key and not self.hold.inserted:
            raise Busy
        if fence is not None:
            self.check(sent, fence)
        row = world.rows.get(key)
        if fence is None and sent.generation is not None and row is None:
            raise NotRelayed
        mine = row is not None and row.content == sent.content
        if fence is None or fence.state != "done":
            dead = fence is not None and fence.state == "dead"
            if dead and mine and sent.generation is not None and self.row_of(sent, sent.generation):
                del world.rows[key]
            return ("stale", dead)
        if mine and not sent.has_callbacks:
            del world.rows[key]
        self.resolve(key)
        return ("duplicate",)

    def resolve(self, key: Key) -> None:
        number = self.world.open_letter(key)
        if number is not None:
            letter = self.world.letters[number]
            letter.status, letter.resolved = "replayed", self.world.now
            letter.lineage.append("resolved")
            letter.audit.append("resolved")

    # Deliveries

    def deliver(
        self, sent: Sent, own: str, doing: str, revoked: bool = False, rival: Callable[[Model], Result] | None = None
    ) -> Result:
        """Deliver to a worker that knows the task. `own` is the job's consumer, and `doing` the handler's behaviour."""
        step = _Step(sent)
        while True:
            step.sent = sent
            try:
                try:
                    return self.step(step, own, doing, revoked, rival)
                finally:
                    sent = step.sent
            except Conflict:
                try:
                    return self.tx(lambda sent=sent: self.conflict(sent))
                except Unavailable:
                    continue
            except NotRelayed:
                sent = sent.plain(own)
            except LostInHandler:
                sent, step.lost, self.has_run = sent._replace(redelivered=True), True, True
            except Unavailable:
                continue
            except Busy:
                try:
                    return self.tx(lambda sent=sent: self.defer_busy(sent))
                except Unavailable:
                    continue

    def step(self, at: _Step, own: str, doing: str, revoked: bool, rival: Callable[[Model], Result] | None) -> Result:
        if at.sent.consumer != own:
            return self.rekey(at.sent, own)
        if at.sent.needs_counting:
            counted = self.count(at.sent, at.lost, will_run=True)
            if counted[0] != "counted":
                return counted
            was_lost = at.lost
            at.sent, at.lost = at.sent.adopted(counted[2]), False
            if counted[1] > LIMITS.max_deliveries:
                at.sent = at.sent._replace(redelivered=True)  # after an outage it is counted again, and never run
                return self.decide_failure(at.sent, "crashed", final="crashed")
            if was_lost:
                return self.tx(lambda: self.put_back(at.sent))
        sent = at.sent
        if revoked:
            row: list[Row | None] = []
            self.tx(lambda: ("looked", row.append(self.world.rows.get(sent.key))))
            if not (sent.generation is not None and row[0] is not None and row[0].letter is not None):
                return self.decide_failure(sent, "revoked")
        if sent.eta is not None and (waits := self.wait_for(sent, sent.eta)) is not None:
            return waits
        if self.has_run:
            return self.supersede_copies(sent)
        if doing == "invalid":
            return self.decide_failure(sent, "invalid")
        return self.work(sent, doing, rival)

    def put_back(self, sent: Sent) -> Result:
        """Return a counted delivery's row to the relay, after its connection broke in the handler."""
        if (row := self.row_of(sent, sent.generation or 0)) is None:
            return ("stale", False)
        row.deliveries = max(row.deliveries - 1, 0)
        row.leased, row.available = None, self.world.now
        return ("deferred", 0, False)

    def supersede_copies(self, sent: Sent) -> Result:
        """Make the job due again, after an outage has kept the handler's failure from being recorded."""

        def act() -> Result:
            row = self.own(sent)
            if row is None:
                self.reschedule(sent, None, 0.0, 0, 0)
            else:
                self.reschedule(sent, row, 0.0, row.attempts, row.failures, row.unready)
                self.world.rows[sent.key].deliveries = max(row.deliveries - 1, 0)
                self.world.rows[sent.key].lost = row.lost
            return ("deferred", 0, False)

        try:
            return self.tx(act)
        except NotOurs:
            return self.tx(lambda: self.settle(sent))

    def record(self, sent: Sent, kind: str) -> Result:
        """Record the failure of a delivery whose handler never ran or whose process died."""
        while True:
            current = sent
            try:
                try:
                    if current.needs_counting:
                        counted = self.count(current)
                        if counted[0] != "counted":
                            return counted
                        current = current.adopted(counted[2])
                    return self.decide_failure(current, kind)
                except NotRelayed:
                    return self.decide_failure(current.plain(current.consumer), kind)
                except Conflict:
                    return self.tx(lambda current=current: self.conflict(current))
            except Unavailable:
                continue

    def count(self, sent: Sent, lost: bool = False, *, will_run: bool = False) -> Result:
        world = self.world

        def act() -> Result:
            if sent.generation is None:
                if self.take(sent, "waiting"):
                    fresh = world.fresh() if self.evict(sent.key, sent.content) else 0
                    if sent.key not in world.rows:
                        world.rows[sent.key] = Row(
                            world.now,
                            world.now,
                            sent.content,
                            fresh,
                            deliveries=2,
                            dispatches=1,
                            failures=int(lost),
                            lost=lost,
                            leased=world.now + LIMITS.recount_lease,
                        )
                        return ("counted", 2, fresh)
                elif world.fences[sent.key].state != "waiting":
                    return self.settle(sent)
                else:
                    self.check(sent, world.fences[sent.key])
            row = self.row_of(sent, sent.generation or 0)
            hold = self.hold
            if hold is not None and hold.key == sent.key and row is not None and hold.generation == row.generation:
                raise Busy
            if row is None:
                return self.settle(sent)
            row.deliveries += 1
            row.failures += lost and not row.lost
            row.lost |= lost
            row.dispatches = max(row.dispatches, 1)
            row.leased = max(row.leased or 0.0, world.now + LIMITS.recount_lease)
            if will_run and not lost and row.deliveries == LIMITS.max_deliveries:
                row.dispatches = 1
                if any(self.is_on_last_delivery(other) for other in world.rows.values() if other is not row):
                    row.deliveries -= 1
                    row.generation = world.fresh()
                    row.leased, row.available = None, world.now + LIMITS.busy_delay
                    return ("deferred", 0, False)
            return ("counted", row.deliveries, 0)

        return self.tx(act)

    def is_on_last_delivery(self, row: Row) -> bool:
        """With a limit of three deliveries, these are the only suspects."""
        has_started = row.leased is not None and not row.unpublished and row.dispatches == 1
        return has_started and row.deliveries >= LIMITS.max_deliveries

    def work(self, sent: Sent, doing: str, rival: Callable[[Model], Result] | None) -> Result:
        world = self.world
        concurrent: list[Result] = []
        if rival is not None and self.runs(sent):
            fence = world.fences.get(sent.key)
            concurrent.append(rival(Model(world, hold=Hold(sent.key, fence is None, sent.generation))))

        def act() -> Result:
            before = world.copy().fences
            if not self.take(sent, "done"):
                return self.settle(sent)
            row = None
            if sent.generation is not None:
                row = self.row_of(sent, sent.generation)
                if row is None:
                    world.fences = before
                    return self.settle(sent)
                if not sent.has_callbacks:
                    del world.rows[sent.key]
            self.reject_late(sent, row)
            self.has_run = True
            world.effects[sent.job_id, sent.content] += 1
            if doing != "ok":
                raise Failed(doing)
            if row is not None and row.letter is not None:
                self.resolve(sent.key)
            return ("completed", row.attempts + 1 if row else 1)

        try:
            return (*self.tx(act, works=True), *concurrent)
        except Failed as failed:
            return (*self.decide_failure(sent, failed.kind), *concurrent)

    def runs(self, sent: Sent) -> bool:
        """Return whether the delivery's handler would run now."""
        trial = Model(self.world.copy())
        if not trial.take(sent, "done"):
            return False
        row = trial.row_of(sent, sent.generation)
        if sent.generation is not None and row is None:
            return False
        try:
            trial.reject_late(sent, row)
        except Failed:
            return False
        return True

    def reject_late(self, sent: Sent, row: Row | None) -> None:
        if sent.expires is not None and self.world.now >= sent.expires:
            raise Failed("expired")
        if row is not None and row.letter is not None:
            return
        if (row.created if row else self.world.now) - sent.sent_at > get_limits(sent.consumer).too_old:
            raise Failed("too_old")

    def wait_for(self, sent: Sent, eta: float) -> Result | None:
        world = self.world

        def act() -> Result:
            if eta <= world.now:
                return ("now",)
            row = self.own(sent)
            self.reschedule(sent, row, eta - world.now, row.attempts if row else 0, 0)
            return ("deferred", 0, False)

        try:
            result = self.tx(act)
        except NotOurs:
            return self.tx(lambda: self.settle(sent))
        return None if result == ("now",) else result

    def own(self, sent: Sent) -> Row | None:
        if not self.take(sent, "waiting"):
            raise NotOurs
        if sent.generation is None:
            return None
        row = self.row_of(sent, sent.generation)
        if row is None:
            raise NotOurs
        return row

    def reschedule(
        self,
        sent: Sent,
        row: Row | None,
        delay: float,
        attempts: int,
        failures: int,
        unready: float | None = None,
    ) -> None:
        world = self.world
        created, letter = (row.created, row.letter) if row else (world.now, None)
        if row is None:
            self.evict(sent.key, sent.content)
        if row is None and (left := world.rows.get(sent.key)) is not None:
            letter = left.letter
        world.rows[sent.key] = Row(
            world.now + delay,
            created,
            sent.content,
            world.fresh(),
            attempts,
            failures=failures,
            letter=letter,
            unready=unready,
        )

    def decide_failure(self, sent: Sent, kind: str, final: str | None = None) -> Result:
        world = self.world

        def act() -> Result:
            row = self.own(sent)
            attempt = (row.attempts if row else 0) + 1
            failures = (row.failures - row.lost if row else 0) + 1
            unready = row.unready if row else None
            if kind == "not_ready" and unready is None:
                unready = world.now
            since = unready if kind == "not_ready" else row.created if row else world.now
            waited = world.now - (world.now if since is None else since)
            reason, delay, spends = (final, 0.0, True) if final else decide(kind, attempt, waited)
            if reason is None:
                self.reschedule(sent, row, delay, attempt if spends else attempt - 1, failures, unready)
                return ("deferred", attempt, spends)
            world.fences[sent.key].state = "dead"
            if row is not None or not self.evict(sent.key, sent.content):
                world.rows.pop(sent.key, None)
            self.write_dead_letter(sent, reason, attempt, row.deliveries if row else 1, failures)
            return ("dead", reason, attempt)

        try:
            return self.tx(act)
        except NotOurs:
            return self.tx(lambda: self.settle(sent))

    def write_dead_letter(self, sent: Sent, reason: str, attempts: int, deliveries: int, failures: int) -> None:
        letters = self.world.letters
        number = self.world.open_letter(sent.key)
        if number is None:
            letters.append(
                Letter(sent.key, sent.content, reason, attempts, deliveries, failures, audit=["dead_lettered"])
            )
            return
        again = letters[number]
        again.reason, again.attempts, again.deliveries = reason, attempts, deliveries
        again.failures += failures
        again.status = "pending_review"
        again.lineage.append("failed_again")
        again.audit.append("dead_lettered")

    def defer_busy(self, sent: Sent) -> Result:
        world = self.world
        if sent.generation is not None:
            row = self.row_of(sent, sent.generation)
            if row is None:
                return ("stale", False)
            if self.hold is None or self.hold.generation != row.generation:
                row.deliveries = max(row.deliveries - 1, 0)
                row.leased, row.available = None, world.now + LIMITS.busy_delay
        elif sent.key not in world.rows:
            world.rows[sent.key] = Row(world.now + LIMITS.busy_delay, world.now, sent.content)
        return ("deferred", 0, False)

    def rekey(self, sent: Sent, own: str) -> Result:
        world, to = self.world, Key(sent.job_id, own)

        def act() -> Result:
            row = self.row_of(sent, sent.generation or 0)
            if row is None:
                return self.settle(sent)
            del world.rows[sent.key]
            world.fences.pop(sent.key, None)
            letter = row.letter
            if to in world.rows and world.rows[to].content != row.content:
                self.write_conflict(to, row.content)
                self.supersede(letter)
                return ("deferred", 0, False)  # moving to the new consumer is not a failure
            if letter is not None and world.letters[letter].is_open:
                if world.open_letter(to) is None:
                    world.letters[letter].key = to
                else:
                    closed = world.letters[letter]
                    closed.resolved = world.now
                    closed.lineage.append("superseded")
                    closed.audit.append("superseded")
            if to not in world.rows:
                unready = None if row.unready is None else world.now + row.unready - row.created
                world.rows[to] = Row(
                    world.now,
                    world.now,
                    row.content,
                    attempts=row.attempts,
                    failures=row.failures,
                    lost=row.lost,
                    letter=letter,
                    unready=unready,
                )
            elif world.rows[to].letter is None:
                world.rows[to].letter = letter
            return ("deferred", 0, False)  # moving to the new consumer is not a failure

        return self.tx(act)

    def callbacks_sent(self, sent: Sent) -> Result:
        """Remove the job's row, if any, after its callbacks were sent."""
        return self.tx(lambda: self.settle(sent._replace(has_callbacks=False)))

    # Inbox, dead letters and pruning

    def enqueue(self, sent: Sent, delay: float, commits: bool) -> Result:
        world, key = self.world, sent.key
        fence, row = world.fences.get(key), world.rows.get(key)
        known = [one.content for one in (fence, row) if one is not None and one.content is not None]
        decided = fence is not None and fence.state in ("done", "dead")
        if (decided or row is not None) and known and known[0] != sent.content:
            raise Rejected("ConflictingJob")
        if fence is not None and decided:
            return (fence.state,)
        if row is not None:
            return ("waiting",)
        if commits:
            world.rows[key] = Row(world.now + delay, world.now, sent.content)
        return ("enqueued",)

    def lease(self) -> Result:
        """Lease the due rows, as the relay's first transaction does, and return their keys."""
        world = self.world

        def act() -> Result:
            due = [key for key, row in world.rows.items() if (row.leased or row.available) <= world.now]
            for key in due:
                row = world.rows[key]
                row.leased = world.now + min(LEASE * 2**row.dispatches, LONGEST_LEASE)
                row.deliveries += 1 if row.dispatches == 0 else 0
                row.dispatches += 1
                row.unpublished = False
            return tuple(due)

        return self.tx(act)

    def release(self, keys: list[Key], delay: float) -> Result:
        def act() -> Result:
            for key in keys:
                row = self.world.rows[key]
                row.leased = self.world.now + delay if delay else None
                row.deliveries -= 1 if row.dispatches == 1 else 0
                row.dispatches -= 1
                row.unpublished = bool(delay)
            return ()

        return self.tx(act)

    def replay(self, number: int, discards: bool) -> Result:
        world = self.world

        def act() -> Result:
            letter = world.letters[number]
            if letter.gone:
                raise Rejected("NoSuchDeadLetter")
            state = world.fences.setdefault(letter.key, Fence("dead", world.now, None)).state
            again = state == "waiting" and letter.key in world.rows
            if not letter.is_open:
                raise Rejected("DeadLetterClosed")
            if again:
                raise Rejected("AlreadyReplayed")
            if not self.evict(letter.key, letter.content):
                world.rows.pop(letter.key, None)
            if state == "done":
                self.resolve(letter.key)
                return ("resolved",)
            if discards:
                letter.status, letter.resolved = "discarded", world.now
                world.fences[letter.key].at, world.fences[letter.key].state = world.now, "dead"
                letter.audit.append("discarded")
                return ("discarded",)
            world.fences[letter.key] = replace(world.fences[letter.key], state="waiting", at=world.now)
            world.rows[letter.key] = Row(world.now, world.now, letter.content, world.fresh(), letter=number)
            letter.status, letter.replays = "replayed", letter.replays + 1
            letter.lineage.append("replayed")
            letter.audit.append("replayed")
            return ("replayed",)

        return self.tx(act)

    def prune(self) -> Result:
        """Prune in one transaction per batch, because a fault may occur between batches."""
        world = self.world

        def fences() -> Result:
            old = [
                key
                for key, fence in world.fences.items()
                if world.now - fence.at > (fence.remember or FENCE_TTL)
                and key not in world.rows
                and world.open_letter(key) is None
            ]
            for key in old:
                del world.fences[key]
            return (len(old),)

        def letters() -> Result:
            old = [
                letter
                for letter in world.letters
                if not letter.gone and letter.resolved is not None and world.now - letter.resolved > LETTER_TTL
            ]
            for letter in old:
                letter.gone = True
            return (len(old),)

        self.tx(lambda: ())  # reading the retention periods changes nothing
        return (*self.tx(fences), *self.tx(letters))


def decide(kind: str, attempt: int, waited: float) -> tuple[str | None, float, bool]:
    """Return the dead letter's reason or None, the retry delay, and whether an attempt is consumed."""
    if kind in NON_RETRYABLE:
        return NON_RETRYABLE[kind], 0.0, True
    if kind == "not_ready":
        left = NOT_READY_DEADLINE - waited
        return ("not_ready", 0.0, True) if left <= 0 else (None, min(NOT_READY_WAIT, left), False)
    if attempt >= TRIES:
        return EXHAUSTED[kind], 0.0, True
    return None, {"retry_later": LATER, "unknown_task": SOON}.get(kind, WAIT), True


def outcomes_with_fault(
    operation: Callable[[Model], Result], world: World, kind: str, in_handler: bool
) -> list[tuple[World, Result, Fault]]:
    """Return the outcome of injecting this kind of fault into each of the operation's transactions."""
    ends = []
    for at in range(20):
        fault, after = Fault(kind, at, in_handler), world.copy()
        model = Model(after, fault)
        try:
            result = operation(model)
        except Crashed:
            result = ("died",)
        except Unavailable:
            result = ("away",)
        except Rejected as refused:
            result = ("refused", str(refused))
        if fault.fired:
            ends.append((after, result, fault))
        elif model.transactions <= at:
            break
    return ends
