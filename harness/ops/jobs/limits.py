"""Show the use of limits, and override or reset single keys."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime

from sqlalchemy.orm import Session

from harness.core.errors import Refused, UsageError
from harness.core.text import bounded
from harness.db.dbapi.direct import DirectSql
from harness.delivery.types import JobSpec
from harness.features.limits.queries import LimitKeys, Override, build_key_name
from harness.features.limits.step import collect_limits
from harness.features.limits.values import Allowance, Limit
from harness.maintenance.replay import check_reason
from harness.ops.access.identity import Permission
from harness.ops.access.scope import Collaborator, Then, noop
from harness.ops.errors import Forbidden, requiring_audit
from harness.store.audit import Action
from harness.store.leases.holders import SLOT, is_shortened
from harness.store.store import Store

#: The most waiting jobs that a change wakes at once. The relay wakes the rest.
MAX_WOKEN = 500
#: The most holders that are named for one key.
MAX_HOLDERS = 5


class NoSuchLimit(Refused):
    """The app has no limit of this name."""


class NothingToReset(Refused):
    """The key has neither an override nor a hold."""


@dataclass(frozen=True, slots=True)
class KeyUse:
    """One key of a limit. `allowance` is what applies now, and `override` the part of it that an operator has set.

    `unpaid` is the number of recent starts that the rate has not paid off. A job can start while it is at most
    `burst` - 1. `holders` has the IDs of the five jobs that have held a slot for the longest.
    """

    key: str | None
    allowance: Allowance
    running: int
    waiting: int
    waiting_since: datetime | None
    unpaid: float
    held_until: datetime | None
    override: Override | None
    holders: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LimitUse:
    """A limit, its totals, and its overridden and busiest keys. `tasks` is empty if this app no longer defines it."""

    name: str
    allowance: Allowance
    is_keyed: bool
    tasks: list[str]
    running: int
    waiting: int
    active_keys: int
    keys: list[KeyUse]


def read_use(
    session: Session, store: Store, service: str, specs: Mapping[str, JobSpec], most: int | None
) -> list[LimitUse]:
    """Return the use of each limit by name, with up to `most` keys each."""
    defined: dict[str, Limit] = {limit.name: limit for spec in specs.values() for limit in spec.limits}
    keys: dict[str, list[KeyUse]] = {name: [] for name in defined}
    for row in store.get(LimitKeys).list_use(session, service):
        name, colon, key = row.name.partition(":")
        numbers = Allowance(row.concurrency, row.rate, row.burst)
        override = None if row.actor is None else Override(numbers, row.actor, row.reason, row.since)
        allowance = (defined[name].allowance if name in defined else Allowance()).overridden_by(numbers)
        use = (row.running, row.waiting, row.waiting_since, row.unpaid, row.held_until)
        keys.setdefault(name, []).append(KeyUse(key if colon else None, allowance, *use, override))
    return [
        LimitUse(
            name=name,
            allowance=defined[name].allowance if name in defined else Allowance(),
            is_keyed=defined[name].key is not None if name in defined else any(each.key is not None for each in used),
            tasks=[task for task, spec in specs.items() if any(each.name == name for each in spec.limits)],
            running=sum(each.running for each in used),
            waiting=sum(each.waiting for each in used),
            active_keys=len(used),
            keys=used[:most],
        )
        for name, used in sorted(keys.items())
    ]


class Limiting(Collaborator):
    """Manage limits. Tenants can share a key, and keys quote arguments, so this needs access to everything."""

    def get_definitions(self) -> dict[str, Limit]:
        """Return the limits of the app's jobs by name."""
        return collect_limits(self.harness.jobs().values())

    def find(self, name: str | None = None, *, key: str | None = None, most: int = 20) -> list[LimitUse]:
        """Return every limit or one, with its `most` busiest keys or only `key`. Raises NoSuchLimit."""
        with self.scope.begin_with(self.store.get(LimitKeys), Permission.view_payload) as session:
            found = read_use(session, self.store, self.service, self.harness.jobs(), most if key is None else None)
            if name is not None and not (found := [each for each in found if each.name == name]):
                raise self._no_such_limit(name)
            for limit in found if key is not None else ():
                stored = _get_stored_name(limit.name, key).partition(":")[2]
                limit.keys[:] = [each for each in limit.keys if each.key == stored]
            slots = [_get_slot(limit, each) for limit in found for each in limit.keys if each.running]
            holders = self.store.holders.list_jobs(session, self.service, slots, MAX_HOLDERS)
        for limit in found:
            limit.keys[:] = [replace(each, holders=holders.get(_get_slot(limit, each), ())) for each in limit.keys]
        return found

    def may_find(self) -> bool:
        """Return whether the identity may call `find`."""
        try:
            self.scope.require_everything(Permission.view_payload)
        except Forbidden:
            return False
        return True

    @requiring_audit()
    def override(self, name: str, key: str | None, numbers: Allowance, reason: str, *, then: Then = noop) -> Allowance:
        """Replace some of a limit's numbers for one key, and return those that now apply to it.

        Raises:
            NoSuchLimit: The app does not define the limit.
            UsageError: The key or the numbers do not suit it.
            ReasonMissing: The reason is empty.
        """
        with self.scope.begin_with(self.store.get(LimitKeys), Permission.steer) as session:
            if (limit := self.get_definitions().get(name)) is None:
                raise self._no_such_limit(name)
            allowance = _check_override(limit, key, numbers)
            if key is not None and key != key.strip() and not self._is_in_use(session, name, key):
                raise UsageError(f"The key {key!r} starts or ends with whitespace, and no job uses it. Remove that.")
            reason = bounded(check_reason(reason), 1000)
            stored = _get_stored_name(name, key)
            self.store.get(LimitKeys).set_override(session, self.service, stored, numbers, self.actor, reason)
            self._apply(session, stored, allowance)
            details = {"limit": name, "key": key, "allowance": str(numbers)}
            self.scope.audit_action(session, Action.limit_overridden, reason, **details)
            then(session, allowance)
        return allowance

    @requiring_audit()
    def reset(self, name: str, key: str | None, reason: str | None = None, *, then: Then = noop) -> Allowance:
        """Remove a key's override and end its hold. Return the limit's own numbers. Raises NothingToReset."""
        with self.scope.begin_with(self.store.get(LimitKeys), Permission.steer) as session:
            limit = self.get_definitions().get(name)
            stored = _get_stored_name(name, key)
            if not self.store.get(LimitKeys).reset(session, self.service, stored):
                raise NothingToReset(f"Limit {stored!r} has no override and no hold.")
            allowance = limit.allowance if limit else Allowance()
            self._apply(session, stored, allowance)
            self.scope.audit_action(session, Action.limit_reset, reason, limit=name, key=key)
            then(session, allowance)
        return allowance

    def _is_in_use(self, session: Session, name: str, key: str) -> bool:
        stored = _get_stored_name(name, key)
        return any(row.name == stored for row in self.store.get(LimitKeys).list_use(session, self.service))

    def _apply(self, session: Session, stored: str, allowance: Allowance) -> None:
        capacity = allowance.concurrency or MAX_WOKEN
        self.store.get(LimitKeys).apply_change(session, self.service, stored, capacity)
        self.store.waiters.wake(DirectSql.of(session), self.service, {f"{SLOT}:{stored}": capacity}, MAX_WOKEN)

    def _no_such_limit(self, name: str) -> NoSuchLimit:
        return NoSuchLimit(
            f"This app has no limit {name!r}. It has {', '.join(sorted(self.get_definitions())) or 'none'}."
        )


def _get_slot(limit: LimitUse, use: KeyUse) -> str:
    return f"{SLOT}:{limit.name}" + ("" if use.key is None else f":{use.key}")


def _get_stored_name(limit: str, key: str | None) -> str:
    """Accept a key as its jobs build it, or as it is listed, which for a long one ends in its hash."""
    listed = f"{limit}:{key}"
    return listed if key is not None and is_shortened(listed) else build_key_name(limit, key)


def _check_override(limit: Limit, key: str | None, numbers: Allowance) -> Allowance:
    if (key is None) != (limit.key is None):
        raise UsageError(
            f"Limit {limit.name!r} " + ("has keys. Name one." if key is None else "has no keys. Omit the key.")
        )
    if numbers == Allowance():
        raise UsageError("An override needs a concurrency, a rate or a burst.")
    allowance = limit.allowance.overridden_by(numbers)
    if allowance.burst and not allowance.rate:
        raise UsageError(f"Limit {limit.name!r} has no rate, so a burst would have no effect. Set a rate too.")
    return allowance


def build_allowance(concurrency: int | None, rate: str | None, burst: int | None) -> Allowance:
    """Validate an operator's numbers. Raises UsageError."""
    try:
        return Allowance(concurrency, rate, burst)
    except ValueError as error:
        raise UsageError(f"The {error}.") from None
