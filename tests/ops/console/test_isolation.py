"""Nothing that tenant A does, through any route or form, changes or reveals anything of tenant B.

Routes come from the OpenAPI document and forms from the handler table, so a new one is covered automatically.
"""

import re

import pytest

from harness.ops.access.identity import Identity, Permission
from harness.ops.letters import bulk
from harness.ops.letters.causes import count_causes
from harness.schema.tables import Tenants
from tests.ops.console.isolation import CANARY, MEMBERSHIPS, build, check_isolation, member
from tests.rigs.dead_letters import SERVICE

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("groups", MEMBERSHIPS)
def test_no_request_crosses_tenants(start, place, groups):
    assert check_isolation(start, place, groups, rounds=2) > 100


def test_shared_job_id_cancels_only_the_callers_job(start, place):
    console = build(start, place)
    ambiguous = console.client(*Permission).post("/api/v1/inbox/cancel", json={"job_id": "order-7", "note": "x"})
    assert (ambiguous.status_code, "Specify its task" in ambiguous.text) == (409, True)
    assert member(console, "acme").post("/jobs?id=order-7", data={"act": "cancel", "reason": "x"}).status_code == 303
    assert place.one("SELECT tenant FROM core.inbox") == "globex"


def test_permissions_apply_per_group(start, place):
    console = build(start, place)
    client = member(console, "acme,viewers")
    codes = [client.post(f"/api/v1/dead-letters/{each}/discard", json={"note": "x"}).status_code for each in (1, 3)]
    assert codes == [403, 200]
    assert client.post("/causes/1", data={"act": "mute", "reason": "x"}).status_code == 403
    assert CANARY in member(console, "globex").get("/api/v1/causes").json()[0]["notes"][0]["text"]


def test_probe_replays_the_tenants_on_which_its_user_may_act(start, place):
    console = build(start, place)
    own = [place.dead(f"a-{number}", tenant="acme") for number in range(1, 12)]
    count_causes(place.database, place.store, SERVICE)
    client = member(console, "acme,viewers")
    (stamp,) = re.findall(r'name="stamp" value="(\w+)"', client.get("/causes/1").text)
    assert client.post("/causes/1", data={"act": "probe", "stamp": stamp}).status_code == 303
    bulk.drive(place.database, place.store, SERVICE, place.events)
    replayed = place.run("SELECT id FROM core.dead_letters WHERE status = 'replayed' ORDER BY id")
    assert [letter_id for (letter_id,) in replayed] == [3, *own[:9]]


def test_clearance_applies_per_group():
    view = frozenset({Permission.view})
    user = Identity.combine("ops", [Identity("all", view, None, 0), Identity("acme", view, frozenset({"acme"}), 3)])
    assert [user.clearance_for(tenant, Permission.view) for tenant in ("acme", "globex", None)] == [3, 0, -1]


def test_tenant_only_group_scopes_permission_only_group():
    roles = [Identity("role", frozenset({Permission.discard})), Identity("team", tenants=frozenset({"acme"}))]
    assert Identity.combine("ops", roles).tenants_for(Permission.discard) == Tenants(frozenset({"acme"}), False)
