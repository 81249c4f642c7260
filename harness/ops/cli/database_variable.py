"""Apply HARNESS_DATABASE_URL to the commands of an app that has a connection of its own.

Such an app's commands always act on its own database, because the variable may be stale. If the variable names that
database, it can lend its login. If it names another, a command says so, or refuses if it could not be undone.
"""

from contextlib import closing
from dataclasses import dataclass

import click
from sqlalchemy import Connection

from harness.core.errors import HarnessError
from harness.core.quoting import escape
from harness.core.text import masked, summarize_error
from harness.db.database import CONNECT_TIMEOUT, Database
from harness.db.dbapi.drivers import read_encodings
from harness.db.identity import Address, share_database
from harness.db.timeouts.deadlines import time_limit
from harness.db.timeouts.resuming import wait_for_resume
from harness.db.urls import replace_driver
from harness.db.vendors import require_postgresql
from harness.runtime import Runtime
from harness.schema.duties import Duty, connecting_for, may_perform
from harness.settings import read_database_variable
from harness.store.django_tests import is_testing

#: Context keys: whether the variable has been considered, and whether the command uses its login.
_IS_APPLIED = "harness.database_variable"
USES_VARIABLE = "harness.uses_database_variable"


@dataclass(frozen=True)
class CommandEffect:
    """A command's effect on the database.

    Attributes:
        is_final: Whether it discards, cancels, replays or erases something.
        duty: The work for which the app's login may lack the privileges.
        needs_proof: Whether it also refuses if the variable leads nowhere.
    """

    is_final: bool = False
    duty: Duty | None = None
    needs_proof: bool = False


def describe_effect(context: click.Context) -> CommandEffect | None:
    """Return a command line's effect, or None if it only reads or is a long-running process."""
    given = context.params
    match context.command_path.rpartition("harness ")[2].split():
        case ["migrate"] if not (given["check"] or given["sql"] or given["role"]):
            return CommandEffect(is_final=given["down"] is not None, duty=Duty.MIGRATE)
        case ["reorder"]:
            return CommandEffect(duty=Duty.REORDER)
        case [*_, "erase"]:
            return CommandEffect(is_final=True, duty=Duty.ERASE)
        case ["empty-copy"]:
            return CommandEffect(is_final=True, needs_proof=True)
        case ["leave"]:
            return CommandEffect(is_final=given["yes"])
        case [*_, "cancel"] | ["dead-letters", "discard" | "replay" | "retry"]:
            return CommandEffect(is_final=not given.get("dry_run"))
        case ["pause"] if given["what"]:
            return CommandEffect()
        case ["schedule"] if given["entry"]:
            return CommandEffect()
        case (
            ["enqueue" | "prune" | "replay-sweep" | "resume"]
            | ["alerts", "mute" | "retry" | "unmute"]
            | ["audit", "seal"]
            | ["console", "token", "create" | "revoke"]
            | ["inbox", "now" | "postpone" | "resend"]
            | ["limits", "reset" | "set"]
        ):
            return CommandEffect()
    return None


def apply_variable(harness: Runtime, context: click.Context) -> None:
    """Choose the command's login, once and before it changes anything. Raises HarnessError if it must not run."""
    if _IS_APPLIED in context.meta or (effect := describe_effect(context)) is None:
        return
    context.meta[_IS_APPLIED] = True
    if effect.duty is not None:
        context.with_resource(connecting_for(effect.duty))
    url = read_database_variable()
    if not url or is_testing() or not harness.adapters.find_origin() or harness.database.test_connection is not None:
        return
    require_postgresql(harness.database.engine)
    with harness.database.engine.connect() as own:
        comparison = _Comparison(harness, effect, own)
        try:
            named = _create_pool(url, own)
        except Exception as error:  # its text may quote a part of the password
            comparison.report(f"is not a valid PostgreSQL URL ({type(error).__name__})", refuses=effect.needs_proof)
            return
        context.find_root().call_on_close(named.dispose)
        if comparison.needs_login_of(named):
            _switch(harness, named, context)


@dataclass(frozen=True)
class _Comparison:
    """Compares the app's `own` connection with the database that the variable names."""

    harness: Runtime
    effect: CommandEffect
    own: Connection

    def needs_login_of(self, named: Database) -> bool:
        """Return whether only the variable's login can run the command. Report a variable that leads elsewhere."""
        is_allowed = self._may_run(self.own)
        has_same_address = Address.of_connection(self.own) == Address.of_url(named.engine)
        if has_same_address and is_allowed:
            return False
        try:
            with wait_for_resume(enabled=False), time_limit(CONNECT_TIMEOUT), named.engine.connect() as other:
                if has_same_address or share_database(self.own, other):
                    return not is_allowed and self._may_run(other)
                address = Address.of_connection(other)
        except Exception as error:  # a driver rejects some options with a TypeError or ValueError
            if self.own.invalidated:
                raise
            url = masked(named.url.set(drivername="postgresql").render_as_string())
            why = summarize_error(getattr(error, "orig", error))
            self.report(f"names {url}, to which connecting failed ({why})", refuses=self.effect.needs_proof)
        else:
            self.report(f"names another database, {address}", refuses=self.effect.is_final)
        return False

    def _may_run(self, connection: Connection) -> bool:
        if self.effect.duty is None:
            return True
        with closing(connection.begin()):
            return may_perform(connection.connection, self.effect.duty, self.harness.settings.schema_name)

    def report(self, problem: str, *, refuses: bool) -> None:
        """Warn of the variable's `problem`, or raise HarnessError if the command `refuses` to run with it."""
        own = Address.of_connection(self.own)
        origin = self.harness.adapters.find_origin()
        if refuses:
            raise HarnessError(
                f"Nothing was changed. The app's database is {own}, but HARNESS_DATABASE_URL {problem}. To act on the "
                f"app's, unset HARNESS_DATABASE_URL. To act on the other, point {origin} at it."
            )
        _tell(f"Warning: HARNESS_DATABASE_URL {problem}. This command uses the app's database, {own}, from {origin}.")


def _create_pool(url: str, own: Connection) -> Database:
    parsed = replace_driver(url, own.engine.url.drivername)  # the variable's own may be asynchronous, or not installed
    server, client = read_encodings(own.connection)
    if server == "SQL_ASCII":  # it converts nothing, so text must be read as the app has written it
        return Database(parsed.update_query_dict({"client_encoding": client}))
    return Database(parsed)


def _switch(harness: Runtime, named: Database, context: click.Context) -> None:
    """Use the variable's login until the command has ended and its errors have been explained."""
    own = harness.database
    named.check_schema = own.check_schema
    named.patience = own.patience
    harness.database = named
    context.meta[USES_VARIABLE] = True
    context.find_root().call_on_close(lambda: setattr(harness, "database", own))
    _tell("Using the login in HARNESS_DATABASE_URL, because the app's lacks the privileges for this command.")


def _tell(text: str) -> None:
    click.echo(escape(text), err=True)
