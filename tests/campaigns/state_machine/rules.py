"""The state machine's rules, one for each event that can affect a job."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import ClassVar

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from psycopg2.extensions import connection as Connection

from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.relay.dispatcher import Unroutable
from harness.store.inbox import InboxRow
from tests.campaigns.state_machine.compare import Comparator, Content, View, find_violations
from tests.campaigns.state_machine.faults import FaultPlan
from tests.campaigns.state_machine.reference import Crashed, Model, Rejected, Result, Unavailable, outcomes_with_fault
from tests.campaigns.state_machine.system import System
from tests.campaigns.state_machine.world import FENCE_TTL, LIMITS, UNIT, Key, Sent, World

JOBS = (("1", "pay"), ("2", "pay"), ("3", "mail"), ("4", "pay"), ("5", "mail"))
#: How long an ID may be reused: the margin by which a fence outlives the oldest acceptable message.
ID_LIFETIME = FENCE_TTL - LIMITS.too_old
some = st.integers(0, 30)
doing = st.sampled_from(["ok", "ok", "transient", "transient", "permanent", "not_ready", "retry_later", "invalid"])
#: Payloads. Two different ones under one ID are a conflict.
contents = st.sampled_from([0, 0, 1])
failure_kinds = st.sampled_from(["crashed", "timed_out", "unknown_task", "undecodable"])
faults = st.builds(
    FaultPlan,
    st.sampled_from(["die", "lose", "unanswered"]),
    st.sampled_from([0, 1, 1, 2, 2, 2, 3, 4, 5, 6, 8]),
)
Operation = Callable[[Model], Result]


class Machine(RuleBasedStateMachine):
    """`at` is the value that `connected` yields. `steps` and `seen` accumulate over all examples."""

    at: ClassVar[tuple[Database, Connection]]
    steps: ClassVar[int] = 0
    seen: ClassVar[Counter[str]] = Counter()
    found: ClassVar[list[str]] = []

    def __init__(self) -> None:
        super().__init__()
        self.system, self.world, self.known = System(*self.at), World(), Comparator()
        self.view: View = [[], [], [], [], []]
        self.broker: list[Sent] = []
        self.jobs: list[Content] = []
        self.lives: dict[str, tuple[int, float]] = {}
        self.pruned: set[Key] = set()
        self.pruned_at = 0.0

    def teardown(self) -> None:
        self.assert_drains()

    # Running and comparing one operation

    def act(self, real: Callable[[], Result], operation: Operation, plan: FaultPlan | None = None) -> Result:
        """Run an operation, and check its result and the committed state against the model."""
        type(self).steps += 1
        with self.system.injecting(plan):
            try:
                result = real()
            except Crashed:
                result = ("died",)
            except DatabaseUnavailable:
                result = ("away",)
        if plan is not None and plan.fired:
            self.seen[f"fault {plan.kind}{' in handler' if plan.in_handler else ''}"] += 1
            ends = [
                (world, expected)
                for world, expected, _ in outcomes_with_fault(operation, self.world, plan.kind, plan.in_handler)
            ]
        else:
            ends = [self.without_fault(operation)]
        self.seen[" ".join(map(str, result[:2]))] += 1
        view = self.view = self.system.view()
        differences = []
        for world, expected in ends:
            wrong = self.known.differs(world, view)
            if expected != result:
                wrong.append(f"got {result}, expected {expected}")
            if not wrong:
                self.world = world
                self.known.learn(world, view)
                return result
            differences.append("\n  ".join(wrong))
        self.found.append("the model does not allow this:\n  " + "\n or\n  ".join(dict.fromkeys(differences)))
        raise AssertionError(self.found[-1])

    def without_fault(self, operation: Operation) -> tuple[World, Result]:
        after = self.world.copy()
        try:
            return after, operation(Model(after))
        except Rejected as refused:
            return after, ("refused", str(refused))
        except Unavailable:
            return after, ("away",)

    # Producers

    def job(self, which: int) -> tuple[str, str]:
        """Return a job ID and its task.

        An ID is retired once its fence could be pruned, because reusing it would be indistinguishable from a new job.
        """
        number, task = JOBS[which % len(JOBS)]
        life, first = self.lives.get(number, (0, -ID_LIFETIME))
        if self.world.now - first >= ID_LIFETIME:
            life, first = self.lives[number] = (life + 1, self.world.now)
        return f"{self.system.service}-{number}.{life}", task

    def message(self, which: int, eta: int | None, expires: int | None, has_callbacks: bool, content: int) -> Sent:
        job_id, task = self.job(which)
        now = self.world.now
        return Sent(
            job_id,
            task,
            self.system.own(task),
            eta=None if eta is None else now + eta * UNIT,
            expires=None if expires is None else now + (expires - 0.5) * UNIT,
            sent_at=now,
            has_callbacks=has_callbacks,
            content=content,
        )

    @rule(
        which=some,
        eta=st.none() | st.integers(0, 3),
        expires=st.none() | st.integers(0, 3),
        has_callbacks=st.booleans(),
        content=contents,
    )
    def send(self, which: int, eta: int | None, expires: int | None, has_callbacks: bool, content: int) -> None:
        sent = self.message(which, eta, expires, has_callbacks, content)
        self.broker.append(sent)
        self.jobs.append((sent.job_id, sent.content))

    @rule(which=some, delay=st.integers(0, 3), commits=st.booleans(), content=contents)
    def enqueue(self, which: int, delay: int, commits: bool, content: int) -> None:
        sent = self.message(which, None, None, False, content)
        real = partial(self.system.enqueue, sent, delay * UNIT, commits)
        result = self.act(real, lambda model: model.enqueue(sent, delay * UNIT, commits))
        if commits and result == ("enqueued",):
            self.jobs.append((sent.job_id, sent.content))

    @precondition(lambda self: self.broker)
    @rule(which=some, redelivered=st.booleans())
    def is_there_twice(self, which: int, redelivered: bool) -> None:
        sent = self.broker[which % len(self.broker)]
        self.broker.append(sent._replace(redelivered=redelivered or sent.redelivered))

    @precondition(lambda self: self.direct_deliveries())
    @rule(which=some, redelivered=st.booleans())
    def is_there_with_another_content(self, which: int, redelivered: bool) -> None:
        """A producer reuses an ID with different arguments."""
        found = self.direct_deliveries()
        sent = self.broker[found[which % len(found)]]
        other = sent._replace(content=1 - sent.content, redelivered=redelivered)
        self.broker.append(other)
        self.jobs.append((other.job_id, other.content))

    # Workers

    def take(self, which: int) -> Sent:
        return self.broker.pop(which % len(self.broker))

    def run_delivery(self, sent: Sent, does: str, plan: FaultPlan | None = None, revoked: bool = False) -> Result:
        """Deliver a message, and requeue it if its worker dies."""
        own = self.system.own(sent.task)
        result = self.act(
            lambda: self.system.deliver(sent, does, revoked),
            lambda model: model.deliver(sent, own, does, revoked),
            plan,
        )
        if result == ("died",):
            self.broker.append(sent._replace(redelivered=True))
        return result

    def follow(self, sent: Sent, result: Result) -> None:
        """Send the job's callbacks and remove its row."""
        if (
            sent.has_callbacks
            and sent.consumer == self.system.own(sent.task)
            and result[0] in ("completed", "duplicate")
        ):
            try:
                self.act(lambda: self.system.callbacks_sent(sent), lambda model: model.callbacks_sent(sent))
            except Exception as error:
                raise AssertionError(f"after {result}") from error

    @precondition(lambda self: self.broker)
    @rule(
        which=some,
        does=doing,
        acked=st.booleans(),
        follows=st.booleans(),
        revoked=st.sampled_from([False] * 4 + [True]),
    )
    def deliver(self, which: int, does: str, acked: bool, follows: bool, revoked: bool) -> None:
        sent = self.take(which)
        result = self.run_delivery(sent, does, revoked=revoked)
        if follows:
            self.follow(sent, result)
        if not acked or (not follows and result[0] in ("completed", "duplicate") and sent.has_callbacks):
            self.broker.append(sent._replace(redelivered=True))

    @precondition(lambda self: self.broker)
    @rule(which=some, does=doing, plan=faults)
    def deliver_with_a_fault(self, which: int, does: str, plan: FaultPlan) -> None:
        self.run_delivery(self.take(which), does, plan)

    @precondition(lambda self: self.broker)
    @rule(which=some, does=doing, at=st.integers(0, 9), kind=st.sampled_from(["crashed", "timed_out"]))
    def child_dies(self, which: int, does: str, at: int, kind: str) -> None:
        """The parent survives and records the crash, even if the child had already committed."""
        sent = self.take(which)
        own = self.system.own(sent.task)
        plan = FaultPlan("die", at)
        self.act(lambda: self.system.deliver(sent, does), lambda model: model.deliver(sent, own, does), plan)
        self.parent_records(sent, kind)

    def parent_records(self, sent: Sent, kind: str, plan: FaultPlan | None = None, message: Sent | None = None) -> None:
        """Record a failure. `message` is the broker's original, if the parent's view of it differs."""
        result = self.act(lambda: self.system.record(sent, kind), lambda model: model.record(sent, kind), plan)
        if result == ("died",):
            self.broker.append((message or sent)._replace(redelivered=True))

    @precondition(lambda self: self.broker)
    @rule(which=some, kind=failure_kinds, plan=st.none() | faults)
    def record(self, which: int, kind: str, plan: FaultPlan | None) -> None:
        """The parent records a failure. An unknown task is recorded under the name in its message."""
        message = sent = self.take(which)
        if kind in ("unknown_task", "undecodable"):
            sent = sent._replace(consumer=f"{self.system.service}/{sent.task}", has_callbacks=True)
        self.parent_records(sent, kind, plan, message)

    @precondition(lambda self: self.raceable_deliveries())
    @rule(which=some, does=doing, rival=doing, same=st.booleans(), redelivered=st.booleans())
    def side_by_side(self, which: int, does: str, rival: str, same: bool, redelivered: bool) -> None:
        """A second delivery arrives while the first is running, and times out waiting for it."""
        found = self.raceable_deliveries()
        one = self.broker.pop(found[which % len(found)])
        two = one._replace(redelivered=redelivered or one.redelivered)
        if not same and self.can_race_conflict(one):
            two = two._replace(content=1 - one.content)
            self.jobs.append((two.job_id, two.content))
        own = self.system.own(one.task)
        rival_results: list[Result] = []

        def real() -> Result:
            result = self.system.deliver(
                one, does, inside=lambda: rival_results.append(self.system.deliver(two, rival))
            )
            return (*result, *rival_results)

        def operation(model: Model) -> Result:
            return model.deliver(one, own, does, rival=lambda concurrent: concurrent.deliver(two, own, rival))

        self.act(real, operation)
        self.seen["concurrent duplicate" if one.content == two.content else "concurrent conflict"] += len(rival_results)
        if not rival_results and two.content != one.content:
            self.broker.append(two)

    @precondition(lambda self: self.direct_deliveries())
    @rule(which=some)
    def stands_aside_late(self, which: int) -> None:
        """A direct delivery times out on a fence whose holder commits just before it gives up."""
        found = self.direct_deliveries()
        sent = self.broker.pop(found[which % len(found)])
        self.act(lambda: self.system.defer_busy(sent), lambda model: model.tx(lambda: model.defer_busy(sent)))

    # A direct delivery that finds the fence locked and a conflicting inbox row waits for the fence's holder. Here that
    # would deadlock, so these helpers exclude such deliveries.

    def direct_deliveries(self) -> list[int]:
        """Return the indexes of the direct deliveries that would not deadlock."""
        rows = self.world.rows
        return [
            n
            for n, sent in enumerate(self.broker)
            if sent.generation is None and (sent.key not in rows or rows[sent.key].content == sent.content)
        ]

    def raceable_deliveries(self) -> list[int]:
        """Return the indexes of the runnable deliveries whose concurrent duplicate would not deadlock."""
        known = {n for n, sent in enumerate(self.broker) if sent.consumer == self.system.own(sent.task)}
        return sorted(known & {*self.direct_deliveries(), *(n for n in known if self.broker[n].generation is not None)})

    def can_race_conflict(self, one: Sent) -> bool:
        """Return whether a conflicting delivery can run concurrently with this one without a deadlock."""
        return one.generation is None and not one.needs_counting and one.key not in self.world.rows

    # Relay, clock and operators

    @precondition(lambda self: self.world.rows)
    @rule(
        at=st.integers(0, 2),
        how=st.sampled_from(["", "", "dies", "refused", "sent and refused", "unroutable"]),
    )
    def relay(self, at: int, how: str) -> None:
        """Run one relay step, with the fault `how` at row number `at`."""
        order: list[Key] = []

        def publish(row: InboxRow) -> None:
            number = len(order)
            order.append(Key(row.job_id, row.consumer))
            if number == at and how == "dies":
                raise Crashed
            if number != at or how in ("", "sent and refused"):
                self.broker.append(self.system.sent_by_relay(row))
            if number == at and how == "unroutable":
                raise Unroutable("no queue")
            if number == at and how in ("refused", "sent and refused"):
                raise ConnectionError("refused")

        def real() -> Result:
            try:
                return ("sent", self.system.relay(publish))
            except ConnectionError:
                return ("refused",)

        def operation(model: Model) -> Result:
            due = model.lease()
            assert len(order) <= len(due)
            assert set(order) <= set(due), "the relay sends what is due, and nothing else"
            if len(order) <= at or not how:
                return ("sent", len(due))
            if how == "dies":
                raise Crashed
            if how == "unroutable":
                model.release([order[at]], 15.0)
                return ("sent", len(due))
            # The relay finds the failing row later, by publishing one at a time.
            model.release([key for key in due if key not in order[:at]], 0.0)
            return ("refused",)

        def operation_or_crash(model: Model) -> Result:
            try:
                return operation(model)
            except Crashed:
                return ("died",)

        self.act(real, operation_or_crash)

    @rule(units=st.sampled_from([1, 1, 2, 3, 5, 30, 60, 100]))
    def time_passes(self, units: int) -> None:
        self.system.advance_clock(units * UNIT)
        self.world.now += units * UNIT

    @precondition(lambda self: self.world.now - self.pruned_at >= 30 * UNIT)
    @rule(plan=st.none() | faults)
    def prune(self, plan: FaultPlan | None) -> None:
        self.pruned_at = self.world.now
        fences, gone = dict(self.world.fences), [letter.gone for letter in self.world.letters]
        self.act(self.system.prune, lambda model: model.prune(), plan)
        self.pruned |= fences.keys() - self.world.fences.keys()
        self.pruned |= {x.key for x, before in zip(self.world.letters, gone, strict=True) if x.gone and not before}

    @precondition(lambda self: self.world.letters)
    @rule(which=some, discards=st.sampled_from([False, False, True]), plan=st.none() | faults)
    def review(self, which: int, discards: bool, plan: FaultPlan | None) -> None:
        """An operator replays or discards a dead letter."""
        number = which % len(self.world.letters)
        letter_id = self.known.letters[number]
        self.act(lambda: self.system.replay(letter_id, discards), lambda model: model.replay(number, discards), plan)

    # Invariants

    @invariant()
    def invariants_hold(self) -> None:
        at_broker = {(sent.job_id, sent.content) for sent in self.broker}
        wrong = find_violations(self.view, self.jobs, at_broker, self.pruned)
        self.found.extend(wrong)
        assert not wrong, "\n".join(wrong)

    def assert_drains(self) -> None:
        """Assert that healthy workers bring every job to completion or a dead letter, leaving nothing behind."""
        for _ in range(12):
            while self.broker:
                sent = self.take(0)
                self.follow(sent, self.run_delivery(sent, "ok"))
            if not self.world.rows:
                break
            self.time_passes(5)
            self.relay(9, "")
        assert not self.world.rows, f"rows are left: {self.world.rows}"
        assert not self.broker
        self.invariants_hold()
        for letter in self.world.letters:
            assert not letter.is_open or letter.status == "pending_review", letter
