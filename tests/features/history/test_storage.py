"""Buffering, searching, pruning and erasing the history, through `Admin` and the commands."""

import random
import zlib
from datetime import UTC, datetime, timedelta

import pytest

from harness.db.errors import DatabaseUnavailable
from harness.features.history import queries, recorder
from harness.features.history.batches import pack, unpack
from harness.features.history.recorder import HistoryRecorder
from harness.features.history.values import RunFilter, Term, build_keys
from harness.ops.access.identity import Identity
from harness.ops.admin import Admin
from harness.ops.checks.run import diagnose
from harness.ops.erasing import erasure
from tests.features.history.commands import find, shell
from tests.features.history.sample import CHECKOUT, record, run, traffic
from tests.ops.cli.conftest import Shell
from tests.rigs.dead_letters import Place
from tests.rigs.servers import run_sql

__all__ = ["shell"]

DAY = 86_400
both_drivers = pytest.mark.parametrize("shell", ["psycopg2", "psycopg"], indirect=True)


def test_pages_of_overlapping_batches_equal_a_sorted_list(place: Place, shell: Shell, monkeypatch) -> None:
    monkeypatch.setattr(queries, "CHUNK", 3)
    chance = random.Random(1)
    now = datetime.now(UTC)
    runs = [
        run(f"j{n}", finished_at=now - timedelta(seconds=chance.randrange(90)), task=chance.choice("ab"))
        for n in range(300)
    ]
    record(place.database, runs, together=40)
    reader = Admin(shell.harness, Identity.superuser("ann")).runs
    found = []
    while page := reader.find(RunFilter(task="a"), limit=17, before=found[-1].cursor if found else None):
        found += page
    assert sorted(each.job_id for each in found) == sorted(each.job_id for each in runs if each.task == "a")
    times = [each.finished_at for each in found]
    assert times == sorted(times, reverse=True)
    within = reader.find(RunFilter(task="a", since=times[100], until=times[20]), limit=300)
    assert within == [each for each in found if times[100] <= each.finished_at < times[20]]


@both_drivers
def test_filters_and_searches(place: Place, shell: Shell) -> None:
    runs = [
        run("a", 9000, arguments={"order": 4711, "n": 1}, worker="w2"),
        run("b", 3, arguments={"order": "4711", "n": 2}, queue="mail", outcome="failed", tenant="acme"),
        run("c", 2, arguments={"order": 1, "user": 4711, "url": "x=y", "ids": [1, 2]}, task="ship", root_id="a"),
        run("4711", 1, arguments=None),
    ]
    record(place.database, runs)
    record(place.database, [run("elsewhere", arguments={"order": 4711})], service="other")
    expected = {
        (): "4711 c b a",
        ("4711",): "4711 c b a",
        ("order=4711",): "b a",
        ("order = 1",): "c",
        ("x=y",): "c",
        ("ids=[1,2]",): "c",
        ("471",): "",
        ("--argument", "order=4711", "--argument", "n=2"): "b",
        ("--job-id", "a"): "a",
        ("--root-id", "a"): "c a",
        ("--task", "ship"): "c",
        ("--task", "pay", "--outcome", "FAILED"): "b",
        ("--task", "ship", "--outcome", "failed"): "",
        ("--queue", "mail"): "b",
        ("--worker", "w2"): "a",
        ("--tenant", "acme"): "b",
        ("--newer", "1h"): "4711 c b",
        ("--until", (datetime.now(UTC) - timedelta(hours=1)).isoformat()): "a",
    }
    assert {words: " ".join(find(shell, *words)) for words in expected} == expected
    assert "order=4711, n=1" in shell("runs", "a").stdout
    assert "No record of a matching run" in shell("runs", "nobody", code=3).stdout
    assert "name=value" in shell("runs", "--argument", "7", code=2).stderr


@both_drivers
def test_search_by_id_prefix(place: Place, shell: Shell) -> None:
    ids = [CHECKOUT, "0b7c3f52-0000-4000-8000-000000000000", "order-47", "order-4711", "order-4711~1", "7f"]
    record(place.database, [run(job_id, 10 + number) for number, job_id in enumerate(ids)], together=1)
    record(place.database, [run("other", 100, arguments={"note": "order-471", "kind": "0b"})])
    expected = {
        CHECKOUT[:4]: ids[:2],
        CHECKOUT[:8]: ids[:2],
        CHECKOUT[:13]: ids[:1],
        CHECKOUT[:-1]: ids[:1],
        CHECKOUT[1:13]: [],
        "order-47": ids[2:5],
        "order-471": [*ids[3:5], "other"],
        "order-4711~": ids[4:5],
        "0b": ["other"],
        "7": [],
    }
    assert {words: find(shell, words) for words in expected} == expected
    assert find(shell, "--job-id", CHECKOUT[:8]) == []
    assert "not taken for the start of an ID" in shell("runs", "7", code=3).stdout


def test_prefix_reads_few_batches_or_is_rejected(place: Place, shell: Shell, monkeypatch) -> None:
    invoices = [run(f"invoice-{n}", 1000 - n, arguments={"file": f"invoice-{n}.pdf"}) for n in range(500)]
    record(place.database, [run(CHECKOUT, 2000), *invoices], together=1)
    reads = []
    monkeypatch.setattr(queries, "unpack", lambda *batch: reads.append(batch) or unpack(*batch))
    assert find(shell, CHECKOUT[:8]) == [CHECKOUT]
    assert len(reads) == 1
    for words, advice in ((CHECKOUT[:7], "Enter at least 8 characters"), ("invoice-x", "Enter the whole ID")):
        reads.clear()
        assert advice in shell("runs", words, code=1).stderr
        assert len(reads) == queries.MAX_MISSES + 1
    assert find(shell, "invoice-123") == find(shell, "invoice-123.pdf") == ["invoice-123"]
    assert len(find(shell, "invoice-")) == 500
    assert find(shell, "4711") == find(shell, "file=none") == []
    until = (datetime.now(UTC) - timedelta(seconds=1001)).isoformat()
    assert find(shell, CHECKOUT[:2], "--until", until) == [CHECKOUT]


def test_job_command_shows_the_runs_of_tasks_and_jobs(place: Place, shell: Shell) -> None:
    place.done("job")
    runs = [run("task", 1, task="mail", outcome="retried", duration=5), run("task", 2, task="mail"), run("job")]
    record(place.database, runs)
    [task] = shell.json("job", "task")
    assert (task["state"], [each["outcome"] for each in task["runs"]]) == ("recorded", ["completed", "retried"])
    [job] = shell.json("job", "job")
    assert (job["state"], len(job["runs"])) == ("done", 1)
    assert "mail task: the last recorded run ended as completed" in shell("job", "task").stdout
    assert "may have run without leaving a record" in shell("job", "nobody", code=3).stderr


def test_runs_with_the_most_keys_fit_the_index(place: Place, shell: Shell) -> None:
    runs = [run(f"j{n}", arguments={f"a{n}-{k}": (n * 50 + k) % 1000 for k in range(50)}) for n in range(40)]
    record(place.database, runs, service="s" * 500)
    assert place.one("SELECT max(cardinality(keys)) FROM core.run_batches") > 400


def test_stored_format_keeps_opening(place: Place, shell: Shell) -> None:
    columns = '[["old"],["pay"],[2],["q"],["w"],["failed"],[1500],[null],[20],[null],[null],[null],[{"n":7}]'
    columns += ',[false],[null],[null],["a later release\'s column"]]'
    keys = sorted(build_keys(run("old", queue="q", worker="w", outcome="failed", arguments={"n": 7})))
    assert keys == [-823733081, -586500056, -188569564, 502652298, 637800595, 755055502, 1293461016, 2086167100]
    values = {"keys": keys, "runs": zlib.compress(columns.encode())}
    place.run("INSERT INTO core.run_batches VALUES ('2026-01-01Z', 1, 1, 0, 'billing', :keys, :runs)", **values)
    [found] = shell.json("runs", "n=7")
    assert (found["attempt"], found["duration"], found["finished_at"]) == (2, 0.02, "2025-12-31T23:59:58.500000+00:00")


def test_times_follow_the_clock_of_the_database(place: Place, shell: Shell, monkeypatch) -> None:
    class Behind(datetime):
        @classmethod
        def now(cls, zone=None):
            return datetime.now(zone) - timedelta(days=30)

    monkeypatch.setattr(queries, "datetime", Behind)
    record(place.database, [run("skewed", 30 * DAY)])
    assert find(shell, "--newer", "1h") == ["skewed"]


def test_write_in_doubt_is_stored_once(place: Place, shell: Shell) -> None:
    batches = list(pack([run("once")]))
    for _ in range(2):
        with place.database.begin() as session:
            place.store.get(queries.RunBatches).add(session, "billing", batches)
    assert find(shell) == ["once"]


@both_drivers
def test_outage_buffers_up_to_a_bound_then_drops_and_counts(shell: Shell, monkeypatch, caplog) -> None:
    def refuse(*_: object) -> None:
        raise DatabaseUnavailable("connection refused")

    monkeypatch.setattr(recorder, "MAX_PACKED_BYTES", 1000)
    monkeypatch.setattr(recorder, "MAX_UNPACKED_BYTES", 2000)
    buffer = HistoryRecorder(shell.harness)
    with monkeypatch.context() as outage:
        outage.setattr(queries.RunBatches, "add", refuse)
        for number in range(30):
            buffer.add(run(f"j{number}"))
            if number % 3 == 2:
                buffer.flush()
    assert caplog.text.count("The history cannot be written (connection refused)") == 1
    buffer.flush()
    kept = find(shell)
    assert "j0" in kept
    assert "j2" not in kept
    assert "j27" not in kept
    assert f"Workers could not record {30 - len(kept)} runs" in shell("runs").stderr


def test_prune_deletes_by_age_even_if_the_history_is_off(place: Place, shell: Shell) -> None:
    record(place.database, [run("old", 8 * DAY), run("new", 6 * DAY)])
    record(place.database, [run("other", 8 * DAY)], service="other")
    off = Shell(place.url)
    off("prune")
    assert "not being recorded" in off("runs").stderr
    off.close()
    assert find(shell) == ["new"]
    assert place.one("SELECT count(*) FROM core.run_batches WHERE service = 'other'") == 1


@pytest.mark.slow
@both_drivers
def test_prune_deletes_the_oldest_beyond_the_size(place: Place, shell: Shell, monkeypatch) -> None:
    monkeypatch.setattr(queries, "PRUNED_AT_ONCE", 100)
    runs = list(traffic(9000, 9000))
    record(place.database, runs, together=5)
    shell("prune")
    assert 990_000 < place.one("SELECT sum(size) FROM core.run_batches") <= 1_000_000
    kept = find(shell)
    assert kept == [each.job_id for each in runs[::-1]][: len(kept)]


@both_drivers
@pytest.mark.parametrize("subject", [("--job-id", "gone"), ("--tenant", "acme")])
def test_erase_removes_runs_and_their_keys_in_two_passes(place: Place, shell: Shell, monkeypatch, subject) -> None:
    personal = {"tenant": "acme", "arguments": {"email": "ann@example.com"}, "result": "ann@example.com"}
    runs = [run("gone", 3, **personal), run("gone~1", 2, **personal), run("gone-not", 1, arguments={"n": 1})]
    record(place.database, [*runs, run("gone", 500, **personal)])
    before = shell.json("runs", "gone-not")
    monkeypatch.setattr(erasure, "sleep", lambda _: record(place.database, [run("gone", **personal)]))
    assert shell.json("erase", *subject, "--reason", "asked")["runs"] == 3
    erased = shell.json("erase", *subject, "--reason", "asked", "--yes")
    assert (erased["runs"], erased["remains"]) == (4, [])
    assert "may still hold runs" in erased["notes"][0]
    assert shell.json("runs") == before == shell.json("runs", "n=1")
    for row in place.run("SELECT keys, runs FROM core.run_batches"):
        assert b"ann@" not in zlib.decompress(row.runs)
        assert not Term.parse(None, "ann@example.com").keys & set(row.keys)


def test_erase_keeps_the_runs_of_children_and_their_link(place: Place, shell: Shell, monkeypatch) -> None:
    monkeypatch.setattr(erasure, "sleep", lambda _: None)
    record(place.database, [run("gone", 2, arguments={"n": 1}), run("child", 1, parent_id="gone", root_id="gone")])
    assert shell.json("erase", "--job-id", "gone", "--reason", "asked", "--yes")["runs"] == 1
    [child] = shell.json("runs", "--root-id", "gone")
    assert (child["job_id"], child["parent_id"], child["root_id"]) == ("child", "gone", "gone")


def read_check(shell: Shell) -> str:
    return " ".join(f"{each.verdict} {each.what}" for each in diagnose(shell.harness) if each.name == "history")


def test_check_estimates_the_disk_use(place: Place, shell: Shell) -> None:
    assert "It keeps 7 days, up to 1 MB or about 5,000 typical runs." in read_check(shell)
    record(place.database, traffic(600, DAY / 2))
    per_day = 2 * place.one("SELECT sum(size) FROM core.run_batches")
    said = read_check(shell)
    assert said.startswith("warning Recent records hold free text from the arguments of shop.send_receipt. ok")
    assert "Its limit of 1 MB holds about" in said
    assert float(said.partition(" adds ")[2].partition(" kB")[0]) == pytest.approx(per_day / 1000, rel=0.05)


@pytest.mark.parametrize("settings", [{"history": "ids"}, {"history": True, "history_arguments": ["*"]}])
def test_check_accepts_free_text_once_the_tasks_are_chosen(place: Place, settings) -> None:
    record(place.database, traffic(50, 60))
    shell = Shell(place.url, **settings)
    assert "free text" not in read_check(shell)
    shell.close()


@pytest.mark.slow
def test_erase_names_the_runs_that_its_role_may_not_touch(place: Place, shell: Shell, old_grants) -> None:
    old_grants()
    role = place.one("SELECT 'old_' || current_database()")
    granted = f"GRANT ALL ON ALL TABLES IN SCHEMA core TO {role}; REVOKE ALL ON core.run_batches FROM {role}"
    run_sql(place.url, f"SET ROLE NONE; {granted}")
    assert "runs" not in shell.json("erase", "--job-id", "job", "--reason", "asked", code=4)
    erased = shell.json("erase", "--job-id", "job", "--reason", "asked", "--yes", code=4)
    assert erased["remains"] == ["The runs in the history, because this role may not update run_batches."]
