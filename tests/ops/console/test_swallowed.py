"""The API and the pages replay a task that returned normally only with an explicit confirmation."""

from datetime import UTC, datetime

import pytest

from harness.failures.failure import Reason
from harness.ops.access.identity import Permission
from harness.ops.letters.bulk import drive
from harness.ops.letters.causes import count_causes
from tests.rigs.dead_letters import SERVICE

API = "/api/v1/dead-letters"


@pytest.fixture
def letter_id(place):
    made = place.dead("finished", reason=Reason.swallowed)
    count_causes(place.database, place.store, SERVICE)
    return made


def get_status(place, letter_id):
    drive(place.database, place.store, SERVICE, place.events)
    return place.letter(letter_id).status


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("1/replay", {}),
        ("bulk", {"action": "replay", "expect": 1, "ids": [1]}),
        ("bulk?reason=swallowed", {"action": "replay", "expect": 1}),
    ],
)
def test_api_requires_confirmation(console, place, letter_id, path, body):
    client = console.client(*Permission)
    refused = client.post(f"{API}/{path}", json=body)
    assert (refused.status_code, "rerun_finished" in refused.text) == (409, True)
    assert get_status(place, letter_id) == "pending_review"
    assert client.post(f"{API}/{path}", json=body | {"rerun_finished": True}).status_code == 202
    assert get_status(place, letter_id) == "replayed"


@pytest.mark.parametrize(
    ("page", "act", "seen"),
    [
        ("/dead-letters/1?", "rerun", 0),
        ("/causes/1?", "replay", 1),
        ("/dead-letters?reason=swallowed&", "replay-all", 1),
    ],
)
def test_page_requires_confirmation(console, place, letter_id, page, act, seen):
    client, form = console.client(*Permission), {"act": act, "seen": seen, "at": datetime.now(UTC).isoformat()}
    assert 'name="rerun_finished" required' in client.get(f"{page}do={act}").text
    assert "returned normally, so a replay" in client.post(page, data=form).text
    assert get_status(place, letter_id) == "pending_review"
    client.post(page, data=form | {"rerun_finished": "on"})
    assert get_status(place, letter_id) == "replayed"


def test_wider_selections_and_edits_leave_it_alone(console, place, letter_id):
    client, failed = console.client(*Permission), place.dead("failed")
    bulk = {"action": "replay", "expect": 1, "rerun_finished": True}
    assert client.post(f"{API}/bulk?task=pay", json=bulk).status_code == 202
    assert client.post(f"{API}/1/edit-and-replay", json={"arguments": {"account": 1}, "note": "x"}).status_code == 409
    assert client.post("/dead-letters", data={"act": "replay-chosen", "id": letter_id}).status_code == 409
    assert (get_status(place, failed), get_status(place, letter_id)) == ("replayed", "pending_review")
