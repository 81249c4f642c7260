"""The audit hash chain detects tampering, and tolerates late commits."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar
from xml.etree import ElementTree

import psycopg2
import pytest
from sqlalchemy.engine import make_url
from sqlalchemy.exc import IntegrityError

from harness.maintenance.prune import prune
from harness.maintenance.replay import discard, replay, replay_many
from harness.ops.audit import seals as audit_seals
from harness.ops.jobs.cancel import cancel
from harness.ops.periodic.actions import PRUNERS
from harness.schema.migrations import grants
from harness.store.audit import Action
from harness.store.fence import Key
from tests.ops.audit.tampering import (
    KINDS_OF_TAMPERING,
    act,
    die,
    fill,
    seal,
    tamper,
    verify,
    write,
)
from tests.ops.cli.conftest import Shell
from tests.project.docs.pages import ROOT
from tests.rigs.dead_letters import SERVICE, Place, message
from tests.rigs.servers import run_sql


@pytest.fixture
def shell(place: Place) -> Iterator[Shell]:
    made = Shell(place.url)
    yield made
    made.close()


def test_tampering_is_found(place: Place) -> None:
    missed = tamper(place)
    print(f"tampering_found={KINDS_OF_TAMPERING - len(missed)}/{KINDS_OF_TAMPERING}")
    assert missed == {}


def test_head_stays_in_the_chain(place: Place) -> None:
    head = fill(place)
    act(place, "h")
    assert verify(place, head).waiting == 1
    assert seal(place) == 1
    assert seal(place) == 0
    found = verify(place, head)
    assert (found.sealed, found.waiting, found.differences) == (7, 0, 0)
    assert found.head != head


def test_late_commit_is_sealed_in_its_place(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """The late row has a lower ID than rows committed long before it."""
    monkeypatch.setattr(audit_seals, "WRITER_TIMEOUT", 0.05)
    act(place, "a")
    with place.database.begin() as late:
        write(place, late, "late")
        act(place, "b")
        assert seal(place) == 1, "only rows before the uncommitted one are sealed"
        assert seal(place) == 0
        assert verify(place).waiting == 1
    assert seal(place) == 2
    found = verify(place)
    assert (found.sealed, found.differences) == (3, 0)


def test_sealing_waits_for_a_short_transaction(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy system always has a writer, so sealing waits only for transactions that are already open."""
    monkeypatch.setattr(audit_seals, "WRITER_TIMEOUT", 60.0)
    waiting = threading.Event()
    monkeypatch.setattr(audit_seals, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: waiting.set()))
    with ThreadPoolExecutor(1) as threads, place.database.begin() as later:
        with place.database.begin() as late:
            write(place, late, "late")
            act(place, "a")
            sealed = threads.submit(seal, place)
            assert waiting.wait(30)
            write(place, later, "under way")
        assert sealed.result(30) == 2
    assert seal(place) == 1
    assert verify(place).differences == 0


def test_concurrent_sealers_seal_each_row_once(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_seals, "BATCH", 10)
    act(place, *map(str, range(95)))
    with ThreadPoolExecutor(4) as threads:
        counts = [*threads.map(lambda _: seal(place), range(4))]
    assert sum(counts) + seal(place) == 95
    found = verify(place)
    assert (found.sealed, found.differences) == (95, 0)


def test_one_run_is_bounded(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_seals, "BATCH", 10)
    act(place, *map(str, range(35)))
    assert audit_seals.seal(place.database, place.store, limit=20) == 20
    assert seal(place) == 15


def test_head_goes_to_the_log(
    place: Place, shell: Shell, caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    """This holds at Celery's default log level, WARNING."""
    act(place, "a")
    log = logging.getLogger("harness")
    request.addfinalizer(partial(log.setLevel, log.level))
    log.setLevel(logging.WARNING)
    assert shell.app.tasks["harness.seal"]() == {"sealed": 1}
    assert caplog.messages == [f"audit log: sealed up to row 1, head {verify(place).head}"]


@pytest.fixture
def workers_url(place: Place) -> Iterator[str]:
    """The URL of a role with exactly the privileges from `migrate --grants`."""
    role = f"audit_{make_url(place.url).database}"
    run_sql(place.url, f"CREATE ROLE \"{role}\" LOGIN PASSWORD 'poor'")
    try:
        for statement in grants("core", role):
            run_sql(place.url, statement)
        yield make_url(place.url).set(username=role, password="poor").render_as_string(hide_password=False)
    finally:
        run_sql(place.url, f'DROP OWNED BY "{role}"')
        run_sql(place.url, f'DROP ROLE "{role}"')


def test_workers_role_may_insert_only(place: Place, workers_url: str) -> None:
    """It cannot write retained messages either: a trigger copies them from the dead letter."""
    poor = Place(workers_url)
    die(poor, "a")
    assert audit_seals.seal(poor.database, place.store) == 1
    found = verify(poor)
    assert (found.sealed, found.differences) == (1, 0)
    forbidden = ["UPDATE {} SET {} = DEFAULT", "DELETE FROM {}", "TRUNCATE {}"]
    insert = "INSERT INTO {} SELECT * FROM {}"
    for table, column in (("audit_log", "id"), ("audit_seals", "id"), ("audit_messages", "body")):
        for statement in (*forbidden, *([insert.replace("{}", "core.audit_messages")] * (table == "audit_messages"))):
            with pytest.raises(psycopg2.errors.InsufficientPrivilege):
                run_sql(workers_url, statement.format(f"core.{table}", column))
    shell = Shell(workers_url)
    assert "requires the role that owns the tables" in shell("audit", "erase", 1, "--reason", "x", code=1).stderr
    shell.close()
    poor.database.dispose()
    assert [row[0] for row in place.run("SELECT action FROM core.audit_log")] == ["dead_lettered"]


def test_erasing_a_message_requires_an_audit_row(place: Place) -> None:
    die(place, "a")
    for statement in ("DELETE FROM {}", "UPDATE {} SET body = ''", "TRUNCATE {}"):
        with pytest.raises(psycopg2.errors.RestrictViolation, match="append-only"):
            run_sql(place.url, statement.format("core.audit_messages"))


def test_row_suffices_after_its_dead_letter_is_gone(place: Place, shell: Shell) -> None:
    letter = place.letter(die(place, "order-4711"))
    place.run("DELETE FROM core.dead_letters")
    row = shell.json("audit", "show", 1)
    assert (row["job_id"], row["action"], row["reason"], row["actor"]) == (
        "order-4711",
        "dead_lettered",
        "exhausted",
        "w1@host",
    )
    assert (bytes.fromhex(row["body"]), row["failures"]) == (letter.message.body, letter.failures)
    printed = shell("audit", "show", 1).stdout
    assert "order-4711" in printed
    assert "Timeout: no answer" in printed
    assert "no entry 99" in shell("audit", "show", 99, code=1).stderr

    assert "erased 1 message" in shell("audit", "erase", 1, "--reason", "he asked", "--actor", "bob").stdout
    assert "body" not in shell.json("audit", "show", 1)
    assert "no message" in shell("audit", "erase", 1, "--reason", "he asked", code=1).stderr
    assert shell("audit", "seal").stdout == "sealed 4 rows\n"  # including two reads
    assert "no differences: 4 sealed rows, 0 not sealed yet, 1 message erased" in shell("audit", "verify").stdout


def test_every_action_is_audited(place: Place) -> None:
    """The action fails if its audit row cannot be written."""
    ids = [place.dead(name, tenant="acme") for name in "abcdef"]
    run = partial(place.run, "SELECT action, letter_id, actor, reason, tenant, details FROM core.audit_log ORDER BY id")
    args = (place.database, place.store, SERVICE)
    with place.database.begin() as session:
        place.store.dead_letters.audit_action(
            session, place.letter(ids[0]), "ann", Action.viewed, status="pending_review"
        )
    assert [tuple(row) for row in run()] == [
        ("viewed", ids[0], "ann", None, "acme", {"replays": 0, "status": "pending_review"})
    ]
    counts = replay_many(*args, ids[:2], "ann", place.events, reason="the bank is back")
    assert counts["replayed"] == 2
    assert [(row.action, row.letter_id, row.reason) for row in run()[1:]] == [
        ("bulk", None, "the bank is back"),
        ("replayed", ids[0], "the bank is back"),
        ("replayed", ids[1], "the bank is back"),
    ]
    [part_of] = {row.details["part_of"] for row in run()[1:]}
    assert run()[1].details == {"act": "replayed", "dead_letters": 2, "part_of": part_of}

    with place.database.begin() as session:
        assert place.store.dead_letters.resolve(session, Key("a", "billing/pay"), "w1@host") == ids[0]
        place.store.dead_letters.supersede(session, ids[1], None, "w1@host")
    assert [tuple(row)[:5] for row in run()[4:]] == [
        ("resolved", ids[0], "w1@host", None, "acme"),
        ("superseded", ids[1], "w1@host", None, "acme"),
    ]

    place.run("UPDATE core.dead_letters SET resolved_at = now() - interval '91 days' WHERE resolved_at IS NOT NULL")
    prune(*args, 7 * 86_400, 90 * 86_400, place.events, PRUNERS)
    assert tuple(run()[6]) == ("purged", None, "harness.prune", None, "acme", {"dead_letters": 2})

    place.wait("waits")
    cancel(place.database, place.store, place.waiting("waits"), "ann", place.events, "paid by hand")
    assert [(row.action, row.actor) for row in run()[7:]] == [("cancelled", "ann"), ("dead_lettered", "ann")]

    place.run("ALTER TABLE core.audit_log ADD CHECK (actor <> 'eve')")
    before = len(run())
    with pytest.raises(IntegrityError):
        replay(*args, ids[2], "eve", place.events)
    with pytest.raises(IntegrityError):
        discard(*args, ids[3], "eve", place.events, "no need")
    assert [place.letter(number).status for number in ids[2:4]] == ["pending_review"] * 2
    assert (place.waiting("c"), len(run())) == (None, before)


class Heads(BaseHTTPRequestHandler):
    """An endpoint for chain heads that rejects the first one."""

    got: ClassVar[list[dict[str, Any]]] = []

    def do_POST(self) -> None:
        assert self.headers["Authorization"] == f"Basic {b64encode(b'ann:secret').decode()}"
        self.got.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(500 if len(self.got) == 1 else 204)
        self.end_headers()

    def log_message(self, *_: object) -> None: ...


def test_heads_are_published_to_the_configured_destination(
    place: Place, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "*")
    act(place, "a")
    file = tmp_path / "heads.jsonl"
    to_file = Shell(place.url, audit_head=str(file))
    assert "sealed 1 row" in to_file("audit", "seal").stdout
    first = json.loads(file.read_text())
    assert (first["head"], first["row"], first["service"]) == (verify(place).head, 1, SERVICE)
    to_file.close()

    server = ThreadingHTTPServer(("127.0.0.1", 0), Heads)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    to_server = Shell(place.url, audit_head=f"http://ann:secret@127.0.0.1:{server.server_port}/heads")
    sealer = audit_seals.Sealer()
    act(place, "b")
    assert sealer(to_server.harness) == 1
    assert "will retry" in caplog.text
    assert "secret" not in caplog.text
    for _ in range(2):  # resent after the rejection, and then nothing is new
        assert sealer(to_server.harness) == 0
    server.shutdown()
    server.server_close()
    to_server.close()
    assert [(head["row"], head["head"]) for head in Heads.got] == [(2, verify(place).head)] * 2


# Commands


def test_verify_shows_progress_on_a_terminal(place: Place, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_seals, "BATCH", 4)
    fill(place)
    assert shell("audit", "verify").stderr == ""
    monkeypatch.setattr("harness.ops.cli.data.audit.sys", SimpleNamespace(stderr=SimpleNamespace(isatty=lambda: True)))
    assert shell("audit", "verify").stderr.replace("\r", "\n").split("\n") == ["4 rows read", "6 rows read", ""]


def test_verify_exit_code_reports_tampering(place: Place, shell: Shell) -> None:
    assert "head none" in shell("audit", "verify").stdout
    head = fill(place)
    act(place, "h")
    printed = shell("audit", "verify", "--head", head).stdout
    assert printed == f"no differences: 6 sealed rows, 1 not sealed yet\nhead {head}\n"
    assert "sealed 1 row" in shell("audit", "seal").stdout
    assert "not found in the chain" in shell("audit", "verify", "--head", "0" * 64, code=1).stdout
    assert "is not a chain head" in shell("audit", "verify", "--head", "abc", code=2).stderr
    place.run("ALTER TABLE core.audit_log DISABLE TRIGGER audit_log_append_only")
    place.run("UPDATE core.audit_log SET actor = 'bob'")
    found = shell.json("audit", "verify", code=1)
    assert (found["differences"], found["named"][0]) == (7, "row 1: the row or its seal was changed")


def test_audit_list_shows_and_filters_rows(place: Place, shell: Shell) -> None:
    fill(place)
    lines = shell("audit", "list").stdout.splitlines()
    assert lines[0].split() == ["id", "at", "action", "dead", "letter", "actor"]
    assert len(lines) == 1 + 5 * 2, "not the other service's"
    assert lines[2].strip() == "billing/pay g"
    page = shell.json("audit", "list", "--limit", 2, "--actor", "ann", "--dead-letter", 7)
    assert [row["audit_id"] for row in page["audit"]] == [7, 6]
    rest = shell.json("audit", "list", "--before", page["next"])
    assert ([row["audit_id"] for row in rest["audit"]], rest["next"]) == ([5, 2, 1], None)
    assert "no audit entry" in shell("audit", "list", "--job-id", "x").stdout


def example_script(name: str) -> str:
    return (ROOT / "examples" / "audit" / name).read_text(encoding="utf-8")


def test_rows_become_premis_events(place: Place, shell: Shell) -> None:
    die(place, "<a>")
    act(place, "b", reason="paid & done")
    replay_many(place.database, place.store, SERVICE, [7, 8], "ann", place.events)
    command = [sys.executable, "-c", example_script("premis.py")]
    export = shell("audit", "export").stdout
    done = subprocess.run(command, input=export, capture_output=True, text=True, timeout=60, check=True)
    root = ElementTree.fromstring(done.stdout)
    names = {"p": "http://www.loc.gov/premis/v3"}
    types = [each.text for each in root.findall("p:event/p:eventType", names)]
    assert types == ["message-delivery-failure", "discarded", "bulk"]
    linked = root.find("p:event/p:linkingObjectIdentifier/p:linkingObjectIdentifierValue", names)
    assert linked is not None
    assert linked.text == "billing/pay/<a>"


def test_example_script_verifies_an_export(place: Place, shell: Shell) -> None:
    head = fill(place)
    act(place, "h")
    die(place, "x")
    script = example_script("check_export.py")
    assert len(script.splitlines()) < 30

    def check(lines: list[str]) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-c", script]
        return subprocess.run(command, input="\n".join(lines), capture_output=True, text=True, timeout=60, check=False)

    lines = shell("audit", "export").stdout.splitlines()
    done = check(lines)
    assert (done.returncode, done.stdout) == (0, f"6 rows match their seals, 2 not sealed yet; head {head}\n")
    assert [json.loads(line)["row"] is None for line in lines] == [False, False, True, *[False] * 5]
    *with_messages, own_entry = shell("audit", "export", "--messages").stdout.splitlines()
    assert json.loads(own_entry)["row"]["action"] == "revealed"
    assert check(with_messages).stdout == done.stdout
    last = json.loads(with_messages[-1])
    assert b64decode(last["message"]["body"]) == message("x", account=7).body
    last["message"]["body"] = ""
    assert check([*with_messages[:-1], json.dumps(last)]).stderr.startswith("row 9 ")
    assert check(shell("audit", "export", "--after", 2).stdout.splitlines()).returncode == 0
    for wrong, printed in (
        ([lines[0].replace("ann", "bob"), *lines[1:]], "row 1 "),
        ([*lines[:3], *lines[4:]], "row 6 "),
        ([lines[1], lines[0], *lines[2:]], "row 1 "),
        ([lines[0], lines[6], *lines[1:6]], "row 8 "),
    ):
        done = check(wrong)
        assert done.returncode == 1
        assert done.stderr.startswith(printed), done.stderr
    place.run("ALTER TABLE core.audit_log DISABLE TRIGGER audit_log_append_only")
    place.run("DELETE FROM core.audit_log WHERE id = 2")
    assert check(shell("audit", "export").stdout.splitlines()).stderr.startswith("row 2 ")
