"""Every command that only reads works without the right to write, and with an earlier release's grants."""

from contextlib import closing

import pytest
from sqlalchemy import make_url

from harness.store.pauses import What
from tests.ops.cli.conftest import Shell
from tests.rigs.waiting_jobs import add, add_to_outbox

#: The commands that show arguments, which is audited.
AUDITED = ("dead-letters show 1 --full", "job order-2 --full", "job mail-1 --full", "audit show 1")
OTHERS = (
    *("dead-letters list", "dead-letters causes", "job order-1", "status", "pause"),
    *("inbox", "job order-2", "inbox --state stuck", "inbox --state retrying --task pay", "inbox --blocked"),
    *("audit list", "audit verify", "alerts list", "schedule", "console token list"),
)


@pytest.fixture
def seeded(place):
    letter_id = place.dead("order-1")
    add(place, "order-2", failure="transient")
    add_to_outbox(place, "mail-1")
    with place.database.begin() as session:
        place.store.pauses.put(
            session, "billing", What.queue, "mail", reason="broken", actor="ops", until=None, rate=None
        )
        place.store.audit.write(session, service="billing", actor="w", action="dead_lettered", letter_id=letter_id)
    return place


@pytest.fixture(params=["transactions", "role"])
def read_only_url(request, seeded):
    """Provide the URL of a connection whose transactions are read-only, as on a standby, or of a role that reads."""
    role = f"reader_{seeded.one('SELECT current_database()')}"
    seeded.run(f"CREATE ROLE {role} LOGIN PASSWORD 'dummy' IN ROLE pg_read_all_data")
    if request.param == "transactions":
        seeded.run(f"GRANT pg_write_all_data TO {role}; ALTER ROLE {role} SET default_transaction_read_only = on")
    yield make_url(seeded.url).set(username=role, password="dummy").render_as_string(hide_password=False)
    seeded.run(f"DROP ROLE {role}")


def test_read_only_connection_shows_everything_but_the_arguments(read_only_url):
    with closing(Shell(read_only_url)) as shell:
        for flags in ([], ["--json"]):
            for command in AUDITED:
                result = shell(*command.split(), *flags)
                assert "this connection is read-only" in result.stderr, command
                assert "pay" in result.stdout or "mail" in result.stdout or "audit" in command, command
                assert ("account" in result.stdout, "kim" in result.stdout) == (False, False), command
            for command in (*OTHERS, "limits list"):
                assert "account" not in shell(*command.split(), *flags).stdout, command
        for command in AUDITED:
            assert "Cannot reveal" in shell(*command.split(), "--reveal", code=1).stderr
        assert "no answer" in shell("dead-letters", "show", 1).stdout
        assert "broken" in shell("pause").stdout
        assert "dead_lettered" in shell("audit", "export").stdout


def test_commands_work_with_old_grants(seeded, old_grants):
    old_grants()
    with closing(Shell(seeded.url)) as shell:
        for command in (*AUDITED, *OTHERS, "prune", "replay-sweep", "audit seal"):
            assert shell.json(*command.split()) is not None
        assert "migrate --grants" in shell("limits", "list", code=1).stderr
        assert shell.json("cancel", "order-2", "--note", "twice")["result"] == "cancelled"
