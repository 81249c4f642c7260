"""The run history in the console and the API: search, the timeline, permissions, tenants and clearance."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from harness.features.history.queries import CHUNK, MAX_MISSES
from harness.ops.access.identity import Permission
from tests.features.history.sample import CHECKOUT, checkout, record, run
from tests.ops.console.conftest import EVERYTHING, Console
from tests.rigs.dead_letters import Place

VIEW = Permission.view
PAYLOAD = Permission.view_payload
API = "/api/v1/runs"


@pytest.fixture
def console(start: Callable[..., Console]) -> Console:
    return start(history=True)


def list_lines(page: str) -> list[tuple[str, str]]:
    return re.findall(r'class="depth-(\d)">(?:<a [^>]*>)?(?:shop\.)?(\w+)', page)


def test_search_box_finds_runs_by_id_and_argument(console: Console, place: Place) -> None:
    record(place.database, checkout())
    client = console.client(*EVERYTHING)
    assert "shop.checkout completed" in client.get(f"/jobs?id={CHECKOUT}").text
    for words in ("4711", "order_id=4711"):
        for path in (f"/jobs?id={words}", f"/runs?q={words}"):
            page = client.get(path).text
            assert page.count('href="/runs?id=') == 8, path
            assert "order_id 4711" in page, path
    assert client.get("/runs?task=shop.charge_card&outcome=retried&since=1h").text.count('href="/runs?id=') == 2


@pytest.mark.parametrize("task", ["4711", "sync=full"])
def test_task_is_found_by_a_name_that_looks_like_a_value(console: Console, place: Place, task: str) -> None:
    record(place.database, [run("a", task=task)])
    assert [each["task"] for each in console.client(*EVERYTHING).get(API, params={"q": task}).json()] == [task]


@pytest.mark.parametrize("others", [1, CHUNK])
@pytest.mark.parametrize("words", ["4711", "order=4711", "order 4711"])
def test_id_that_looks_like_a_search_opens_its_page(console: Console, place: Place, words: str, others: int) -> None:
    record(place.database, [run(f"j{n}", n, arguments={"order": 4711}) for n in range(others)], together=1)
    record(place.database, [run("step", 500, task="child", root_id=words)])
    client = console.client(*EVERYTHING)
    assert [name for _, name in list_lines(client.get("/jobs", params={"id": words}).text)] == ["child"]
    record(place.database, [run(words, 600, task="shop.first")])
    assert "shop.first completed" in client.get("/jobs", params={"id": words}).text


@pytest.mark.slow
def test_id_prefix_is_found_with_view_payload_in_the_own_tenant(console: Console, place: Place) -> None:
    others = [run(f"invoice-{number}", tenant="B") for number in range(MAX_MISSES + 1)]
    for number, other in enumerate(others):
        record(place.database, [other, run(f"mine-{number}", tenant="A")])
    record(place.database, [run("invoice-1-own", 500, tenant="A")])
    client = console.client(VIEW, PAYLOAD, tenants={"A"})
    assert [each["job_id"] for each in client.get(f"{API}?q=invoice-1").json()] == ["invoice-1-own"]
    for path in ("/runs?q=invoice-1", "/jobs?id=invoice-1"):
        assert re.findall(r'href="/runs\?id=([^"]*)', client.get(path).text) == ["invoice-1-own"], path
    assert client.get(f"{API}?q=invoice-x").json() == []
    viewer = console.client(VIEW)
    assert viewer.get(f"{API}?q=invoice-").status_code == 403
    assert "No record" in viewer.get("/runs?q=invoice-").text
    assert viewer.get("/jobs?id=invoice-").status_code == 404


def test_rejected_prefix_is_not_called_a_missing_record(console: Console, place: Place) -> None:
    record(place.database, [run(f"invoice-{number}", number) for number in range(MAX_MISSES + 1)], together=1)
    client = console.client(*EVERYTHING)
    assert client.get(f"{API}?q=invoice-x").status_code == 422
    for path in (f"{API}?q=invoice-x", "/runs?q=invoice-x", "/jobs?id=invoice-x"):
        page = client.get(path).text
        assert "Enter the whole ID" in page, path
        assert "No record " not in page, path


def test_run_page_shows_attempts_tree_and_dead_letter(console: Console, place: Place) -> None:
    runs = checkout()
    record(place.database, runs)
    letter = place.dead(runs[-1].job_id)
    client = console.client(*EVERYTHING)
    page = client.get(f"/runs?id={runs[3].job_id}").text
    assert list_lines(page) == [
        ("0", "checkout"),
        ("1", "reserve_stock"),
        ("2", "update_index"),
        ("1", "charge_card"),
        ("2", "render_invoice"),
        ("3", "send_receipt"),
        ("2", "notify_warehouse"),
    ]
    assert "Attempt 1: retried. Attempt 2: retried. Attempt 3: completed." in page
    assert "View dead letter" not in page
    assert f'href="/dead-letters/{letter}"' in client.get(f"/runs?id={runs[-1].job_id}").text
    assert f'href="/runs?id={runs[-1].job_id}"' in client.get(f"/jobs?id={runs[-1].job_id}").text


def test_timeline_survives_cycles_orphans_and_tasks_that_never_started(console: Console, place: Place) -> None:
    links = {"a": "b", "b": "a", "c": "pruned"}
    runs = [run(name, task=name, parent_id=parent, root_id="pruned") for name, parent in links.items()]
    record(place.database, [*runs, run("alone", outcome="expired", duration=None, wait=None, arguments=None)])
    client = console.client(*EVERYTHING)
    assert sorted(task for _, task in list_lines(client.get("/runs?id=a").text)) == ["a", "b", "c"]
    assert "pay expired" in client.get("/runs?id=alone").text


def test_missing_record_is_not_called_a_missing_run(console: Console) -> None:
    client = console.client(*EVERYTHING)
    assert client.get("/runs?id=nobody").status_code == 404
    for path in ("/runs?id=nobody", "/runs?q=nobody", "/runs"):
        page = client.get(path).text
        assert "No record" in page
        assert "may have run without leaving a record" in page


def test_without_history_the_page_says_how_to_turn_it_on(start: Callable[..., Console]) -> None:
    client = start().client(*EVERYTHING)
    assert 'href="/runs"' not in client.get("/jobs").text
    assert "history=True" in client.get("/runs").text
    assert client.get(API).json() == []


def test_api_and_list_page_through_all_runs(console: Console, place: Place) -> None:
    record(place.database, [run(f"j{number}", number, arguments={"n": number}) for number in range(60)])
    client = console.client(*EVERYTHING)
    first = client.get(API)
    second = client.get(API + first.links["next"]["url"])
    assert [each["job_id"] for each in first.json() + second.json()] == [f"j{number}" for number in range(60)]
    assert "next" not in second.links
    assert "cursor" not in first.json()[0]
    assert [each["arguments"] for each in client.get(f"{API}?argument=n:7&outcome=Completed").json()] == [{"n": 7}]
    older = re.search(r'rel="next" href="([^"]*)"', client.get("/runs").text)[1]
    assert re.findall(r"/runs\?id=j(\d+)", client.get(older).text) == [str(number) for number in range(50, 60)]


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("outcome=fine", 422),
        ("since=soon", 422),
        ("since=1M", 422),
        ("before=x", 422),
        ("until=9999-12-31&since=0001-01-01", 200),
    ],
)
def test_odd_parameters(console: Console, query: str, status: int) -> None:
    assert console.client(*EVERYTHING).get(f"/runs?{query}").status_code == status


def test_bad_cursor_is_named_as_in_the_request(console: Console) -> None:
    client = console.client(*EVERYTHING)
    assert "before must be a cursor" in client.get("/runs?before=x").text
    assert "after must be a cursor" in client.get(f"{API}?after=x").text


def test_recorded_text_stays_text(console: Console, place: Place) -> None:
    markup = '"><script>x</script>'
    fields = dict.fromkeys(("task", "queue", "worker", "tenant", "parent_id", "root_id", "result"), markup)
    record(place.database, [run(markup, arguments={markup: markup}, **fields)])
    client = console.client(*EVERYTHING)
    for name in ("q", "id", "tenant"):
        page = client.get("/runs", params={name: markup}).text
        assert "&lt;script&gt;" in page
        assert "<script>x" not in page


def test_viewer_sees_no_ids_arguments_or_results(console: Console, place: Place) -> None:
    private = {"arguments": {"note": "private"}, "result": "private", "parent_id": "private", "root_id": "private"}
    record(place.database, [run("known", tenant="A", **private), run("private", tenant="A")])
    client = console.client(VIEW, tenants={"A"})
    for path in (API, "/runs", "/runs?id=known", "/runs?q=known", "/jobs?id=known"):
        answer = client.get(path)
        assert answer.status_code == 200, path
        assert "pay" in answer.text, path
        assert "private" not in answer.text, path
    for query in ("q=private", "argument=note:private", "root_id=private"):
        assert client.get(f"{API}?{query}").status_code == 403
    assert console.client(PAYLOAD).get(API).status_code == 403
    assert place.one("SELECT count(*) FROM core.audit_log WHERE action = 'viewed'") == 0


def test_tenant_sees_only_its_own_runs_and_reads_are_audited(console: Console, place: Place) -> None:
    shared: dict[str, Any] = {"arguments": {"n": 4711}, "root_id": "root"}
    theirs = [
        run(f"hidden-{tenant}", tenant=tenant, task="hidden", worker="hidden", **shared) for tenant in ("B", None)
    ]
    record(place.database, [run("own", tenant="A", **shared), *theirs])
    client = console.client(VIEW, PAYLOAD, tenants={"A"})
    for path in (API, f"{API}?root_id=root", "/runs", "/runs?q=4711", "/runs?id=own", "/jobs?id=4711"):
        page = client.get(path).text
        assert re.search('[=">]own["<]', page), path
        assert not re.search(r'hidden-|>hidden<|"hidden"[,}]', page), path
    assert client.get(f"{API}?tenant=B").json() == []
    assert client.get("/runs?id=hidden-B").status_code == client.get("/jobs?id=hidden-B").status_code == 404
    assert console.client(VIEW, PAYLOAD, tenants=set()).get(API).json() == []
    assert {each["tenant"] for each in console.client(VIEW).get(API).json()} == {"A", "B"}
    audited = place.run("SELECT DISTINCT tenant, details FROM core.audit_log WHERE action = 'viewed'")
    assert [tuple(row) for row in audited] == [("A", {"job_ids": ["own"]})]


def test_clearance_hides_runs_above_it_and_runs_of_unknown_level(start: Callable[..., Console], place: Place) -> None:
    def levels(session: Any, jobs: Any) -> dict[int, int]:
        return {job.id: job.arguments.get("secrecy", 0) for job in jobs}

    console = start(history=True, levels=levels, level_argument="level")
    low = {"tenant": "A", "headers": {"level": 0}}
    runs = [run("low", 900, **low), run("by-header", tenant="A", headers={"level": 2}), run("earlier", tenant="A")]
    runs += [run("abridged", is_abridged=True, **low)]
    runs += [run(f"high-{number}", arguments={"secrecy": 2}, **low) for number in range(250)]
    record(place.database, runs)
    assert [each["job_id"] for each in console.client(VIEW, PAYLOAD, clearance=1).get(API).json()] == ["low"]
    assert console.client(VIEW, PAYLOAD, clearance=1).get("/runs?id=by-header").status_code == 404
    assert console.client(VIEW, PAYLOAD, clearance=2).get("/runs?id=by-header").status_code == 200
    assert console.client(VIEW, PAYLOAD, clearance=3).get("/runs?id=abridged").status_code == 200
