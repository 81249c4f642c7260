"""The API and the pages let a replay overtake an earlier dead letter of its key only with a confirmation."""

import pytest

from harness.ops.access.identity import Permission


@pytest.fixture
def later(place):
    return [place.dead(f"job-{each}", ordering_key="k", sequence=each) for each in (1, 2)][1]


@pytest.mark.parametrize(
    ("action", "body"), [("replay", {}), ("edit-and-replay", {"arguments": {"account": 8}, "note": "wrong account"})]
)
def test_api_requires_confirmation(console, later, action, body):
    client = console.client(*Permission)
    path = f"/api/v1/dead-letters/{later}/{action}"
    refused = client.post(path, json=body)
    assert (refused.status_code, "out_of_order" in refused.text) == (409, True)
    assert client.post(path, json=body | {"out_of_order": True}).status_code == 202


def test_page_requires_confirmation(console, place, later):
    client = console.client(*Permission)
    path = f"/dead-letters/{later}"
    assert 'name="out_of_order"' in client.get(f"{path}?do=overtake").text
    assert "would overtake" in client.post(path, data={"act": "replay"}).text
    client.post(path, data={"act": "overtake", "out_of_order": "on"})
    assert place.letter(later).status == "replayed"
