"""Related content on pages: correlated jobs, a replay's cause and attachments."""

from __future__ import annotations

import re

from harness.ops.access.identity import Permission
from harness.ops.letters.bulk_queries import BulkQueries, BulkRequest
from harness.ops.letters.causes import count_causes
from tests.ops.console.conftest import Console
from tests.ops.console.matrix import REPORT
from tests.rigs.dead_letters import SERVICE, Place, message

VIEW, PAYLOAD, PLATFORM = Permission.view, Permission.view_payload, Permission.platform


def test_job_page_lists_correlated_jobs(console: Console, place: Place) -> None:
    place.dead("asked-for", tenant="A", correlation_id="request-1")
    place.dead("dead-too", tenant="A", correlation_id="request-1")
    place.dead("of-another", tenant="A", correlation_id="request-2")
    place.dead("hidden", tenant="B", correlation_id="request-1")
    place.wait("still-waits")
    place.run("UPDATE core.inbox SET correlation_id = 'request-1', tenant = 'A'")
    sees, sees_less = (console.client(VIEW, *more, tenants={"A"}) for more in ([PAYLOAD], []))
    page = sees.get("/jobs?id=asked-for").text
    _, _, beside = page.partition('id="related"')
    found = re.findall(r'id=([\w-]+)">[\w-]+</a> ([\w ]+)<', beside)
    assert found == [("dead-too", "is a dead letter"), ("still-waits", "is waiting")]
    assert 'id="related"' in sees.get("/jobs?id=still-waits").text
    assert 'id="related"' not in sees_less.get("/jobs?id=asked-for").text


def test_bulk_replay_is_labelled_with_its_cause(console: Console, place: Place) -> None:
    letter = place.dead("a", tenant="A", task="mail")
    count_causes(place.database, place.store, SERVICE)
    cause = place.one("SELECT id FROM core.causes")
    with place.database.begin() as session:
        place.store.get(BulkQueries).create(
            session, SERVICE, "ann", BulkRequest("replay", cause_id=cause), [(letter, 0)]
        )
    page = console.client(VIEW, PAYLOAD, PLATFORM).get("/").text
    assert f'1 dead letter of <a href="/causes/{cause}">mail: Timeout: no answer</a>' in page
    assert (
        f'1 dead letter of <a href="/causes/{cause}">mail: Timeout</a>' in console.client(VIEW, PLATFORM).get("/").text
    )


def test_attachment_has_download_link(console: Console, place: Place) -> None:
    letter = place.dead("a", tenant="A", message=message("a", report=REPORT))
    client = console.client(VIEW, PAYLOAD)
    [link] = re.findall(r'href="([^"]+)"[^>]*>Download the attachment', client.get(f"/dead-letters/{letter}").text)
    assert client.get(link).content == b"report"
    assert "Download" not in console.client(VIEW).get(f"/dead-letters/{letter}").text
