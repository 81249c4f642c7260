"""Write and seal an audit log, and modify it in each way that verification must detect."""

from __future__ import annotations

from typing import Any

from sqlalchemy.orm import Session

from harness.ops.audit import seals as audit_seals
from harness.store.audit import Action
from tests.rigs.dead_letters import SERVICE, Place

#: Each modification and the first error that `verify` reports. None means that only a saved head detects it.
TAMPERING = {
    "change": ("UPDATE core.audit_log SET actor = 'bob' WHERE id = 3", "row 3: the row or its seal was changed"),
    "change a time": ("UPDATE core.audit_log SET at = at + interval '1 microsecond' WHERE id = 3", "row 3: the row"),
    "change a detail": (
        "UPDATE core.audit_log SET details = '{\"n\": 1}' WHERE id = 2",
        "row 2: the row or its seal was changed",
    ),
    "empty a column": (
        "UPDATE core.audit_log SET reason = NULL WHERE id = 3",
        "row 3: the row or its seal was changed",
    ),
    "delete": ("DELETE FROM core.audit_log WHERE id = 3", "row 3: it was deleted"),
    "delete with its seal": (
        "DELETE FROM core.audit_log WHERE id = 3; DELETE FROM core.audit_seals WHERE last_id = 3",
        "row 5: its seal does not follow",
    ),
    "delete the first with their seals": (
        "DELETE FROM core.audit_log WHERE id < 3; DELETE FROM core.audit_seals WHERE last_id < 3",
        "row 3: its seal does not follow",
    ),
    "insert": (
        "INSERT INTO core.audit_log (id, service, actor, action, letter_id, consumer, job_id) OVERRIDING SYSTEM VALUE "
        "SELECT 4, service, actor, action, letter_id, consumer, job_id FROM core.audit_log WHERE id = 1",
        "row 4: it was inserted",
    ),
    "insert in front": (
        "INSERT INTO core.audit_log (id, service, actor, action, letter_id, consumer, job_id) OVERRIDING SYSTEM VALUE "
        "SELECT -4, service, actor, action, letter_id, consumer, job_id FROM core.audit_log WHERE id = 1",
        "row -4: it was inserted",
    ),
    "swap": (
        "UPDATE core.audit_log a SET job_id = b.job_id FROM core.audit_log b WHERE (a.id, b.id) IN ((5, 6), (6, 5))",
        "row 5: the row or its seal was changed",
    ),
    "swap with their seals": (
        "UPDATE core.audit_log a SET job_id = b.job_id FROM core.audit_log b WHERE (a.id, b.id) IN ((5, 6), (6, 5)); "
        "UPDATE core.audit_seals a SET hash = b.hash, previous = b.previous FROM core.audit_seals b "
        "WHERE (a.last_id, b.last_id) IN ((5, 6), (6, 5))",
        "row 5: the row or its seal was changed",
    ),
    "change a seal": (
        "UPDATE core.audit_seals SET hash = previous WHERE last_id = 3",
        "row 3: the row or its seal was changed",
    ),
    "truncate": ("TRUNCATE core.audit_log", "row 1: it was deleted"),
    "cut off the end": (
        "DELETE FROM core.audit_log WHERE id > 5; DELETE FROM core.audit_seals WHERE last_id > 5",
        None,
    ),
    "seal anew": ("UPDATE core.audit_log SET actor = 'bob' WHERE id = 3; TRUNCATE core.audit_seals", None),
    "truncate both": ("TRUNCATE core.audit_log, core.audit_seals", None),
}
#: The same for retained messages. Rows 8 and 9 record dead letters, and row 10 erased the message of 9.
TAMPERING_WITH_MESSAGES = {
    "change a body": (
        "UPDATE core.audit_messages SET body = body || 'x' WHERE audit_id = 8",
        "row 8: its message was",
    ),
    "change a header": (
        "UPDATE core.audit_messages SET headers = '{}' WHERE audit_id = 8",
        "row 8: its message was",
    ),
    "change a failure": (
        "UPDATE core.audit_messages SET about = replace(about, 'no answer', 'answer') WHERE audit_id = 8",
        "row 8: its message was changed",
    ),
    "delete a message": ("DELETE FROM core.audit_messages WHERE audit_id = 8", "row 8: its message was deleted"),
    "delete all messages": ("TRUNCATE core.audit_messages", "row 8: its message was deleted"),
    "put a message in": (
        "INSERT INTO core.audit_messages SELECT 3, body, headers, properties, about FROM core.audit_messages",
        "row 3: a message was added later",
    ),
    "put a message in without a row": (
        "INSERT INTO core.audit_messages SELECT 4, body, headers, properties, about FROM core.audit_messages",
        "row 4: there is a message, but no row",
    ),
    "move a message": ("UPDATE core.audit_messages SET audit_id = 7 WHERE audit_id = 8", "row 7: a message was added"),
    "write another hash for a message": (
        "UPDATE core.audit_log SET message_sha256 = repeat('0', 64) WHERE id = 8",
        "row 8: the row or its seal was changed",
    ),
    "forget who has erased": ("DELETE FROM core.audit_log WHERE id = 10", "row 9: its message was deleted"),
}
KINDS_OF_TAMPERING = len(TAMPERING | TAMPERING_WITH_MESSAGES)


def write(place: Place, session: Session, job_id: str, service: str = SERVICE, **more: Any) -> None:
    place.store.audit.write(
        session,
        service=service,
        actor="ann",
        action="discarded",
        letter_id=7,
        consumer=f"{service}/pay",
        job_id=job_id,
        **more,
    )


def act(place: Place, *job_ids: str, **more: Any) -> None:
    """Write an audit row for each job, in one transaction."""
    with place.database.begin() as session:
        for job_id in job_ids:
            write(place, session, job_id, **more)


def die(place: Place, job_id: str) -> int:
    """Write a dead letter and its audit row, and return the dead letter's ID."""
    letter = place.letter(place.dead(job_id))
    with place.database.begin() as session:
        place.store.dead_letters.audit_action(session, letter, "w1@host", Action.dead_lettered, str(letter.reason))
    return int(letter.id)


def erase(place: Place, audit_id: int) -> None:
    with place.database.begin() as session:
        place.store.audit.erase(session, SERVICE, audit_id, "ann", "he asked for it")


def seal(place: Place) -> int:
    return audit_seals.seal(place.database, place.store)


def verify(place: Place, *heads: str) -> audit_seals.Findings:
    return audit_seals.verify(place.database, place.store, heads)


def fill(place: Place) -> str:
    """Write and seal rows 1 to 7, skipping 4. Return the head of the chain."""
    act(place, "a", "b", details={"weight": 1.10, "größe": ["\u2028", None]})
    act(place, "c", service="shop", reason='it is "paid" \\ ✓')
    place.run("SELECT nextval(pg_get_serial_sequence('core.audit_log', 'id'))")  # like a rolled-back transaction
    act(place, "e", "f", "g")
    assert seal(place) == 6
    found = verify(place)
    assert (found.sealed, found.waiting, found.differences) == (6, 0, 0)
    assert found.head is not None
    return found.head


def tamper(place: Place) -> dict[str, object]:
    """Apply each modification as the table owner, and return those that went undetected.

    Sealing continues after each one and must not conceal it.
    """
    place.run("ALTER TABLE core.audit_log DISABLE TRIGGER audit_log_append_only")
    place.run("ALTER TABLE core.audit_messages DISABLE TRIGGER USER")
    all_kinds = TAMPERING | TAMPERING_WITH_MESSAGES
    missed = dict[str, object]()
    for kind, (statement, printed) in all_kinds.items():
        place.run("TRUNCATE core.audit_log, core.audit_seals, core.audit_messages, core.dead_letters RESTART IDENTITY")
        head = fill(place)
        if kind in TAMPERING_WITH_MESSAGES:
            die(place, "x")
            die(place, "y")
            erase(place, 9)
            assert seal(place) == 3
            before = verify(place, head)
            assert (before.differences, before.erased) == (0, 1)
        place.run(statement)
        act(place, "afterwards")
        seal(place)
        found, with_head = verify(place), verify(place, head)
        if printed is None:
            is_found = not found.named and [each.partition(":")[0] for each in with_head.named] == [f"head {head}"]
        else:
            is_found = bool(found.named) and found.named[0].startswith(printed)
        if not is_found:
            missed[kind] = found.named, with_head.named
    return missed
