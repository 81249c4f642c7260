"""A connection on which one operation goes wrong: at its n-th statement, or at its n-th COMMIT."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import psycopg2
from sqlalchemy import Engine, event

from harness.db.connections import GuardedConnection
from tests.campaigns.state_machine.laws import Died

GONE = "server closed the connection unexpectedly"


@dataclass
class Plan:
    """What goes wrong in one operation.

    `kind`: "die" (the process is gone before the statement), "lose" (the connection is), "unanswered" (COMMIT is done
    and its answer is lost). `at` counts statements, or for "unanswered" commits, from 0. `at_work`: it struck once the
    handler had been called, in its transaction.
    """

    kind: str
    at: int
    fired: bool = False
    at_work: bool = False
    seen: int = 0

    def strikes(self) -> bool:
        """Is it now? Counts."""
        self.seen += 1
        return not self.fired and self.seen == self.at + 1

    def dead(self) -> bool:
        return self.fired and self.kind == "die"


class Faulty(GuardedConnection):
    """Does what `plan` says. Its transaction ends before the connection does, so that nobody waits for its locks."""

    plan: Plan | None = None
    _called = False

    def send(self, sql, parameters, execute):
        self._called |= self.guard.active
        self.statement()
        return super().send(sql, parameters, execute)

    def commit(self) -> None:
        plan = Faulty.plan
        if plan is not None and plan.kind == "unanswered" and plan.strikes():
            plan.fired = True
            self._end("COMMIT")
            self.close()
            raise psycopg2.OperationalError(GONE)
        self.statement()
        super().commit()
        self._called = False

    def rollback(self) -> None:
        super().rollback()
        self._called = False

    def statement(self) -> None:
        """A statement, or a COMMIT, is about to be sent."""
        plan = Faulty.plan
        if plan is None or plan.kind == "unanswered":
            return
        if plan.dead():
            raise Died
        if plan.strikes():
            plan.fired, plan.at_work = True, self._called
            GuardedConnection.rollback(self)
            self.close()
            raise Died if plan.kind == "die" else psycopg2.OperationalError(GONE)


def install(engine: Engine) -> None:
    """Have `engine` open such connections."""

    @event.listens_for(engine, "do_connect")
    def connect(dialect: Any, record: Any, cargs: Any, cparams: dict[str, Any]) -> None:
        cparams["connection_factory"] = Faulty
