"""A connection that injects a fault at an operation's nth statement or COMMIT."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import psycopg2
from sqlalchemy import Engine, event

from harness.db.dbapi.connections import GuardedConnection
from tests.campaigns.state_machine.reference import Crashed

GONE = "server closed the connection unexpectedly"


@dataclass
class FaultPlan:
    """The fault to inject into one operation.

    `kind` is "die" (the process crashes before the statement), "lose" (the connection breaks) or "unanswered" (COMMIT
    succeeds but its response is lost). `at` is the index of the statement or, for "unanswered", of the commit.
    `in_handler` records that the fault fired in the handler's transaction, after the handler was called.
    """

    kind: str
    at: int
    fired: bool = False
    in_handler: bool = False
    seen: int = 0

    def should_fire(self) -> bool:
        """Count one statement and return whether the fault should fire."""
        self.seen += 1
        return not self.fired and self.seen == self.at + 1

    def dead(self) -> bool:
        return self.fired and self.kind == "die"


class FaultyConnection(GuardedConnection):
    """Injects `plan`. It ends its transaction before closing, so that its locks are released immediately."""

    plan: FaultPlan | None = None
    _called = False

    def send(self, sql, parameters, execute):
        self._called |= self.guard.active
        self.statement()
        return super().send(sql, parameters, execute)

    def commit(self) -> None:
        plan = FaultyConnection.plan
        if plan is not None and plan.kind == "unanswered" and plan.should_fire():
            plan.fired = True
            self._end_after(self.guard.tripwire.get_closing(), "COMMIT")
            self.close()
            raise psycopg2.OperationalError(GONE)
        self.statement()
        super().commit()
        self._called = False

    def rollback(self) -> None:
        super().rollback()
        self._called = False

    def statement(self) -> None:
        """Fire the fault if it is due. Called before each statement and COMMIT."""
        plan = FaultyConnection.plan
        if plan is None or plan.kind == "unanswered":
            return
        if plan.dead():
            raise Crashed
        if plan.should_fire():
            plan.fired, plan.in_handler = True, self._called
            GuardedConnection.rollback(self)
            self.close()
            raise Crashed if plan.kind == "die" else psycopg2.OperationalError(GONE)


def install(engine: Engine) -> None:
    """Make `engine` open fault-injecting connections."""

    @event.listens_for(engine, "do_connect")
    def connect(dialect: Any, record: Any, cargs: Any, cparams: dict[str, Any]) -> None:
        cparams["connection_factory"] = FaultyConnection
