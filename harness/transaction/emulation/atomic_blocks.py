"""Let the handler's outermost `atomic()` blocks behave like the transactions that they would be in a plain task."""

from collections.abc import Callable, Iterable
from typing import Any

from harness.db.dbapi.drivers import TxStatus, get_status
from harness.db.statements import Traits
from harness.transaction.emulation.block_callbacks import BlockCallback, commit_callbacks
from harness.transaction.emulation.local_settings import SettingsScope, SettingsSwitcher, find_changes
from harness.transaction.emulation.observer import JobObserver
from harness.transaction.emulation.session_state import TenantSettings
from harness.transaction.guesses import Compared, Recorded, Snapshot
from harness.transaction.transaction import JobTransaction


class DjangoObserver(JobObserver):
    """Ends local settings with their block, and records the state of the block's `on_commit` callbacks."""

    def __init__(self, transaction: JobTransaction, is_in_block: Callable[[], bool]) -> None:
        super().__init__(transaction)
        self._is_in_block = is_in_block
        self._recorded = Recorded()
        self.tenant_settings = TenantSettings()
        self._settings = SettingsSwitcher(transaction.raw.run)
        self._scope = SettingsScope()
        transaction.raw.before_send = lambda: self._settings.switch(self._scope)  # type: ignore[attr-defined]

    def before_statement(self, sql: str, traits: Traits) -> None:
        self.tenant_settings.note(sql, traits, None)  # such as those of `harness_on_begin`
        super().before_statement(sql, traits)

    def before_rollback(self) -> None:
        self._recorded.stop_counting()
        super().before_rollback()

    def after_pause(self) -> None:
        self._recorded = Recorded()
        self._settings.switch(self._scope)
        self._settings = SettingsSwitcher(self.transaction.raw.run)
        self._scope = SettingsScope()

    def prepare_statement(self, sql: str, traits: Traits, parameters: Any) -> bool:
        """Apply and track settings for a statement of Django. Return whether its local ones end with it.

        Outside a block they do, as in autocommit mode, unless they are all it consists of: then they are the job's.
        """
        raw = self.transaction.raw
        if name := self.tenant_settings.find_leftover(sql, traits, parameters, raw.run):
            self.reject(
                f"closed its connection after setting {name}, and went on. A job keeps its connection, so the setting "
                "still applies. RESET it or set it again, or pass atomic=False.",
            )
        if get_status(raw) != TxStatus.OPEN or sql.startswith(("ROLLBACK TO", "RELEASE")):
            return False
        self._settings.switch(self._scope)
        ends_here = traits.sets_local and not self._is_in_block() and not traits.only_sets
        is_scoped = ends_here or (traits.sets_local and self._is_in_block())
        for name, local in find_changes(sql, traits, parameters) if is_scoped or self._settings.in_use else ():
            if (local and is_scoped and (name or self._is_in_block())) or self._settings.is_tracked(name):
                self._settings.track(self._scope, name, local=local and is_scoped)
        return ends_here

    def end_local_settings(self) -> None:
        """Revert the local settings before the next statement."""
        self._settings.end(self._scope, commit=True)

    def end_block(self) -> None:
        """Do what the commit of one of the handler's outermost blocks would do."""
        self.end_local_settings()
        self.note_commit()

    def commit_callbacks(self, callbacks: Iterable[BlockCallback]) -> None:
        """Record the state of the `on_commit` callbacks that a plain task would run now."""
        commit_callbacks(callbacks, self._recorded)

    def check_callbacks(self, snapshots: Iterable[Snapshot]) -> None:
        """Fail the job if the state of a callback that is going to run cannot be restored."""
        compared: Compared = {}
        for snapshot in snapshots:
            self._snapshots.append(snapshot)  # a later job in a shared transaction may change more
            if changed := snapshot.settle(compared, is_final=False):
                self.report(
                    f"registered an on_commit callback that uses {changed}, and changed it afterwards. In a "
                    "job the callback runs at the end, and would see the new contents. Pass it a copy, as in "
                    "partial(function, list(ids)), or pass atomic=False.",
                    where=snapshot.where,
                )
