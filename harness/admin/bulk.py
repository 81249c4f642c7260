"""Replay or discard many dead letters: confirmed by a person, then worked on by `harness watch`.

`confirm` freezes the set in the database. `drive` works on it for a while, and is called again and again: progress and
results are rows, so that whoever dies stops nothing. What dies later than the confirmation is not in the set.
"""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Sequence

from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from harness.admin.replay import WAIT_MS_OF_MANY, Result, check_reason, discard, replay
from harness.core.errors import Refused
from harness.core.outcome import Discarded, Events, Replayed
from harness.db.database import Database
from harness.db.errors import DatabaseUnavailable
from harness.store.audit import Action
from harness.store.bulk import ActState, Leased, Wanted
from harness.store.fence import FenceState
from harness.store.store import Store

log = logging.getLogger("harness")
#: Dead letters of one act.
MOST = 100_000
#: Seconds that one call of `drive` works. The other chores of the process wait meanwhile.
SLICE = 2.0
#: So many dead letters are settled in one transaction.
BATCH = 500


class FewerLeft(Refused):
    """Fewer dead letters wait for a decision than the person has seen."""


class Ended(Refused):
    """The act has ended, or somebody else has done this dead letter."""


def confirm(
    database: Database,
    store: Store,
    service: str,
    actor: str,
    wanted: Wanted,
    letters: Sequence[tuple[int, int]],
    *,
    seen: int,
    then: Callable[[Session, int], None] | None = None,
) -> int:
    """Begin an act on these dead letters, given with the numbers of their replays; returns the act's id.

    `seen`: how many the person has confirmed. `then` writes more in the same transaction. Raises FewerLeft,
    ReasonMissing and DatabaseUnavailable; then nothing was done.
    """
    if wanted.action == "discard":
        check_reason(wanted.reason or "")
    if len(letters) < seen or not letters:
        raise FewerLeft(f"{len(letters)} dead letters are left of the {seen} that you have seen. Nothing was done.")
    if len(letters) > seen:
        raise Refused(
            f"More than the {seen} expected dead letters match. Nothing was done. Narrow the filter, or specify `ids`, "
            "`newest` or `limit`."
        )
    with database.begin("bulk") as session:
        act_id = store.bulk.create(session, service, actor, wanted, letters)
        about = {"act": act_id, "action": wanted.action, "dead_letters": len(letters)}
        store.audit.write(
            session, service=service, actor=actor, action=Action.bulk, reason=wanted.reason, details=about
        )
        if then is not None:
            then(session, act_id)
    return act_id


def cancel_act(
    database: Database,
    store: Store,
    service: str,
    act_id: int,
    *,
    then: Callable[[Session], None] = lambda session: None,
) -> None:
    """Stop an act: what has not had its turn stays a dead letter. Raises Ended if it does not run."""
    with database.begin("bulk") as session:
        if not store.bulk.stop(session, service, act_id, ActState.cancelled):
            raise Ended(f"The act {act_id} does not run any more.")
        then(session)


def drive(database: Database, store: Store, service: str, events: Events) -> int:
    """Work on the acts that nobody works on, for about `SLICE` seconds; returns how many dead letters had their turn.

    Any number may run at once, each on other acts. Raises DatabaseUnavailable: the next call goes on.
    """
    with database.begin("bulk") as session:
        acts = store.bulk.lease(session, service) if store.bulk.exists(session) else []
    running = sum(act.state == ActState.running for act in acts)
    done = 0
    for act in acts:
        with database.begin("bulk") as session:
            failed = store.bulk.settle(session, act.id)
            if act.stop_after is not None and failed >= act.stop_after:
                store.bulk.stop(session, service, act.id, ActState.stopped)
        turns = _work(database, store, service, events, act, SLICE / running) if act.state == ActState.running else 0
        done += turns
        with database.begin("bulk") as session:
            store.bulk.close(session, act.id)
            store.bulk.release(session, act.id, pause=_pause(act, turns))
    return done


def _credit(act: Leased, rate: float) -> float:
    """The seconds that count for `rate`. What was not used for long is lost: no flood after a pause."""
    return min(act.behind, max(0.0, SLICE - 1 / rate))


def _allowed(act: Leased) -> float:
    """How many dead letters may have their turn now."""
    if act.rate is None:
        return math.inf
    return 1 + math.floor(_credit(act, act.rate) * act.rate) if act.behind >= 0 else 0


def _pause(act: Leased, turns: int) -> float:
    """Seconds until the next one may go; below 0 where more might have gone already."""
    return 0.0 if act.rate is None else turns / act.rate - _credit(act, act.rate)


def _work(database: Database, store: Store, service: str, events: Events, act: Leased, seconds: float) -> int:
    """Do what the act says with its next dead letters; returns how many had their turn."""
    until, allowed, turns = time.monotonic() + seconds, _allowed(act), 0
    try:
        while turns < allowed and time.monotonic() < until:
            most = int(min(BATCH, allowed - turns))
            turns += (together := _together(database, store, service, events, act, most))
            with database.begin("bulk") as session:
                others = store.bulk.next(session, act.id, most - together)
            for letter_id, replays in others:
                _turn(database, store, service, events, act, letter_id, replays)
                turns += 1
                if time.monotonic() > until:
                    return turns
            if not together and not others:
                break
    except Ended:
        pass
    return turns


def _together(database: Database, store: Store, service: str, events: Events, act: Leased, most: int) -> int:
    """Settle those of the next dead letters that need no look of their own, all at once; returns how many.

    The others are for `_turn`. It does to each what `replay` and `discard` do, in the same order.
    """
    replays = act.action == "replay"
    try:
        with database.begin(act.action) as session:
            store.fence.bound_waits(session, WAIT_MS_OF_MANY)
            letters = store.bulk.take(session, act.id, most)
            if letters is None:
                raise Ended("The act has ended.")
            ids = [letter.id for letter in letters]
            if not ids:
                return 0
            if replays:
                store.bulk.set_fences(session, ids, FenceState.WAITING)
                store.inbox.give_back(session, ids)
                store.dead_letters.all_acted(session, ids, act.actor, Action.replayed, act.reason)
                store.dead_letters.replayed(session, ids, act.actor)
            else:
                remembered = defaultdict(list)
                for letter in letters:
                    remembered[store.remember(letter.task)].append(letter.id)
                for seconds, theirs in remembered.items():
                    store.bulk.set_fences(session, theirs, FenceState.DEAD, seconds)
                reason = check_reason(act.reason or "")
                store.dead_letters.all_acted(session, ids, act.actor, Action.discarded, reason)
                store.dead_letters.discard(session, ids, actor=act.actor, reason=reason)
            store.bulk.note_all(session, act.id, ids, str(Result.replayed if replays else Result.discarded))
    except DBAPIError as error:  # a lock could not be had: each alone shows which one it is
        log.info("bulk act %d: not together: %s", act.id, error.orig)
        return 0
    for key in {letter.ordering_key for letter in letters} - {None}:
        store.wake.next_of(database, service, key)
    for letter_id in ids:
        events.emit((Replayed if replays else Discarded)(letter_id, act.actor, service))
    return len(ids)


def _turn(
    database: Database, store: Store, service: str, events: Events, act: Leased, letter_id: int, replays: int
) -> None:
    def note(session: Session, result: Result) -> None:
        if not store.bulk.note(session, act.id, letter_id, str(result)):
            raise Ended("The act has ended.")

    where = (database, store, service, letter_id, act.actor, events)
    try:
        if act.action == "replay":
            replay(*where, act.reason, seen=replays, wait_ms=WAIT_MS_OF_MANY, then=note)
        else:
            discard(*where, act.reason or "", seen=replays, wait_ms=WAIT_MS_OF_MANY, then=note)
    except (Ended, DatabaseUnavailable):
        raise
    except Exception as error:  # what can't be done must not keep the others from their turn
        if not isinstance(error, Refused):
            log.warning("bulk act %d: dead letter %d: %s: %s", act.id, letter_id, type(error).__name__, error)
        with database.begin("bulk") as session:
            if not store.bulk.note(session, act.id, letter_id, "refused", str(error)[:1000]):
                raise Ended("The act has ended.") from error
