"""A short run of the soak campaign on each broker, and tests that the ledger check detects violations."""

from pathlib import Path

import pytest

from tests.campaigns.model.traces import Observation
from tests.campaigns.runner.brokers import each_broker
from tests.campaigns.runner.command import Run
from tests.campaigns.soak import traces
from tests.campaigns.soak.history import History, SendResult
from tests.campaigns.soak.kinds import KINDS
from tests.campaigns.soak.ledger import check, unsettled
from tests.campaigns.soak.paths import find_mismatch
from tests.campaigns.soak.rig import ForkedSoakWorker, prepare
from tests.campaigns.soak.run import soak
from tests.rigs.servers import Databases, Servers
from tests.rigs.workers import State


@each_broker
def test_short_soak_passes(servers: Servers, broker: str, tmp_path: Path) -> None:
    # Restarting RabbitMQ takes five CPU-seconds. tests/campaigns/restarts covers it under the same load.
    skipped = ("restart_broker",) if broker == "rabbitmq" else ()
    run = Run(servers, broker, tmp_path, seed=7)
    report = soak(run, seconds=12, rate=4, min_jobs=15, min_faults=4, skipped_faults=skipped, make=ForkedSoakWorker)
    assert report.broken == {}
    assert min(report.counts["jobs"], report.counts["traced"]) > 10
    assert report.counts["faults"] > 2
    assert report.counts["ordered_runs"] > 0


FENCE = "INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('j', 's/t', '{}')"
EFFECT = "INSERT INTO ledger (job_id) VALUES ('j')"
ORDER = "INSERT INTO orders VALUES ('j')"
CALL = "INSERT INTO calls VALUES ('j')"
UNKNOWN_OUTCOME = (
    "INSERT INTO core.dead_letters (service, consumer, task, job_id, body, headers, properties, queue, reason, "
    "attempts, deliveries, error_type, error_message, traceback, fingerprint, failures, replays) "
    "VALUES ('s', 's/t', 't', 'j', '', '{}', '{}', 'q', 'outcome_unknown', 1, 1, '', '', '', '', '[]', 1)"
)
OK, UNKNOWN, REFUSED = SendResult.ok, SendResult.unknown, SendResult.refused


@pytest.mark.parametrize(
    ("kind", "answer", "rows", "found"),
    [
        ("success", OK, [], "lost"),
        ("success", UNKNOWN, [], ""),
        ("success", OK, [FENCE.format("done"), EFFECT], ""),
        ("success", UNKNOWN, [FENCE.format("done"), EFFECT, EFFECT], "doubled"),
        ("success", OK, [EFFECT], "doubled"),
        ("success", OK, [FENCE.format("waiting")], "stuck"),
        ("permanent", OK, [FENCE.format("done"), EFFECT], "doubled"),
        ("enqueue", OK, [ORDER], "lost"),
        ("enqueue", UNKNOWN, [ORDER], "lost"),
        ("enqueue", UNKNOWN, [], ""),
        ("enqueue", UNKNOWN, [ORDER, FENCE.format("done"), EFFECT], ""),
        ("enqueue and roll back", REFUSED, [FENCE.format("done"), EFFECT], "doubled"),
        (None, OK, [FENCE.format("done"), EFFECT], "doubled"),
        ("keyed", OK, [ORDER], "lost"),
        ("keyed and roll back", REFUSED, [FENCE.format("done"), EFFECT], "doubled"),
        ("received", OK, [], "lost"),
        ("received", OK, [FENCE.format("done"), EFFECT], ""),
        ("received garbage", OK, [FENCE.format("done"), EFFECT], "doubled"),
        ("external", OK, [FENCE.format("done"), EFFECT, CALL], ""),
        ("external", OK, [FENCE.format("done"), EFFECT], "doubled"),
        ("external", OK, [FENCE.format("done"), EFFECT, CALL, CALL], "doubled"),
        ("external", OK, [FENCE.format("dead"), UNKNOWN_OUTCOME, CALL, CALL], ""),
        ("external", OK, [FENCE.format("dead"), UNKNOWN_OUTCOME, CALL, CALL, CALL], "doubled"),
    ],
)
def test_ledger_check_detects_violations(
    database: str, tmp_path: Path, kind: str | None, answer: SendResult, rows: list[str], found: str
) -> None:
    """`found` is the list that must contain the job. If `kind` is None, the job was never sent."""
    state = State(database)
    prepare(state)
    history = History(tmp_path / "history")
    if kind is not None:
        history.note("j", next(one for one in KINDS if one.name == kind), answer)
    for row in rows:
        state.sql(row)
    findings = check(history, state)
    assert {name for name in ("lost", "doubled", "stuck") if getattr(findings, name)} == ({found} if found else set())
    assert findings.good is not bool(found)
    if found in ("lost", "stuck"):
        assert unsettled(history, state)
    history.close()
    state.close()


def test_order_is_checked(database: str, tmp_path: Path) -> None:
    """A run is a violation if it did not see every earlier job finished, even one that committed later."""
    state = State(database)
    prepare(state)
    state.sql("INSERT INTO orders SELECT 'j' || n, 'k', n FROM generate_series(1, 3) n")
    state.sql("INSERT INTO orders VALUES ('x1', 'other', 1)")
    state.sql("INSERT INTO order_runs (key, number, over) VALUES ('k', 1, '{}'), ('k', 2, '{1}'), ('k', 3, '{1,2}')")
    history = History(tmp_path / "history")
    assert check(history, state).violations == []
    state.sql("INSERT INTO order_runs (key, number, over) VALUES ('k', 3, '{1}')")
    findings = check(history, state)
    assert (findings.violations, findings.good) == (["k: number 3 ran before 2 had ended"], False)
    history.close()
    state.close()


CLAIM = [Observation("claimed", 0), Observation("done", None, "", 1)]
UNKNOWN_THEN_REPLAYED = [
    Observation("claimed", 0),
    Observation("dead", None, "pending"),
    Observation("waiting", 0, "replayed"),
    Observation("claimed", 0, "replayed"),
    Observation("done", None, "resolved", 1),
]


@pytest.mark.parametrize(
    ("kind", "trace", "index"),
    [
        ("external", CLAIM, None),
        ("external", [Observation("claimed", 0), Observation("waiting", 1), *CLAIM], None),
        ("external", [Observation("waiting", 0), *CLAIM], None),
        ("external", UNKNOWN_THEN_REPLAYED, None),
        ("enqueue external", [Observation("", 0), *CLAIM], None),
        ("enqueue external", CLAIM, 0),
        ("external", [Observation("done", None, "", 1)], 0),
        ("external", [Observation("claimed", 0), Observation("claimed", None)], 1),
        ("external", [*UNKNOWN_THEN_REPLAYED[:2], Observation("done", None, "pending", 1)], 2),
        ("enqueue not ready", [Observation("", 0), Observation("waiting", 0), Observation("done", None, "", 1)], None),
        ("keyed", [Observation("", 0), Observation("waiting", 1), Observation("done", None, "", 1)], None),
        ("received", [Observation("", 0), Observation("done", None, "", 1)], None),
        ("received garbage", [Observation("dead", None, "pending")], None),
        ("received garbage", [Observation("", 0), Observation("done", None, "", 1)], 1),
    ],
)
def test_first_step_outside_model_is_found(kind: str, trace: list[Observation], index: int | None) -> None:
    assert find_mismatch(trace, next(one for one in KINDS if one.name == kind)) == index


def test_traces_are_checked_against_model(servers: Servers) -> None:
    """Commits are traced in order, and a trace that the model does not allow is reported."""
    server = servers.own_postgres(**traces.SETTINGS)
    state = State(Databases(server.url).make())
    traces.install(state)
    good = next(kind for kind in KINDS if kind.name == "success")
    insert = "INSERT INTO core.processed_jobs (job_id, consumer, state) VALUES ('{}', 's/credit', 'done')"
    effect = "INSERT INTO ledger (job_id, task) VALUES ('{}', 'credit')"
    state.sql(f"DO $$ BEGIN {insert.format('right')}; {effect.format('right')}; END $$")
    state.sql(f"DO $$ BEGIN {insert.format('gone')}; RAISE EXCEPTION 'no'; EXCEPTION WHEN OTHERS THEN NULL; END $$")
    state.sql(insert.format("wrong"))
    state.sql(effect.format("wrong"))
    found = traces.traces(state)
    assert found == {
        ("right", "credit"): [Observation("done", None, "", 1)],
        ("wrong", "credit"): [Observation("done", None, "", 0), Observation("done", None, "", 1)],
    }
    checked = traces.check(found, {"right": good, "wrong": good})
    assert [line.split()[0] for line in checked.mismatches] == ["wrong"]
    assert (checked.jobs, checked.transactions, checked.undecided.total()) == (2, 3, 0)
    state.close()
    servers.discard(server)


def test_best_send_result_takes_precedence(tmp_path: Path) -> None:
    history = History(tmp_path / "history")
    for answer in (REFUSED, OK, UNKNOWN):
        history.note("j", KINDS[0], answer)
    assert history.entries["j"].answer is OK
    assert len((tmp_path / "history").read_text().splitlines()) == history.operations == 3
    history.close()
