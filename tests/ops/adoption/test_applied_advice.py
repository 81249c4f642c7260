"""Apply the change that `harness adopt` prints, inject each fault that it names, and hold it to its words."""

import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from tests.features.tracking.shop import Shop
from tests.ops.adoption.advice import apply_diff, read_advice
from tests.rigs.workers import until

SOURCE = Path(__file__).with_name("metering.py").read_text()
FAULTS = ("duplicate", "kill", "cut")
#: Ends the connection at an event's first write. A sequence remembers that across the rollback.
CUT = """
    CREATE FUNCTION cut() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF nextval(quote_ident(NEW.job_id)) = 1 THEN
            PERFORM pg_terminate_backend(pg_backend_pid());
            PERFORM pg_sleep(60);
        END IF;
        RETURN NEW;
    END $$;
    CREATE TRIGGER cut BEFORE INSERT OR UPDATE ON ledger FOR EACH ROW
    WHEN (starts_with(NEW.job_id, 'cut-')) EXECUTE FUNCTION cut()
"""
# For each fault: what the report promises, the rows that are written, and the reason of the dead letter.
SKIPPED = ("A second message with the same task ID is skipped.", 1, None)
NOT_RETRIED = ("After a cut database connection, it leaves a dead letter", 0, "permanent")
EXACTLY_ONCE = (
    SKIPPED,
    ("After a kill, it is rolled back and runs again.", 1, None),
    ("After a cut database connection, it is rolled back and runs again.", 1, None),
)
EXPECTED = {
    "sync": {
        "count": EXACTLY_ONCE,
        "refresh": (
            SKIPPED,
            ("After a kill, it runs again from the start.", 1, None),
            ("After a cut database connection or another error, it is retried", 1, None),
        ),
        "redeem": (SKIPPED, ("After a kill, it does not run again.", 0, "outcome_unknown"), NOT_RETRIED),
    },
    "async": {
        "meter": EXACTLY_ONCE,
        "meter_with_retries": EXACTLY_ONCE,
        "meter_elsewhere": (SKIPPED, ("This change does not deduplicate its writes", 2, None), NOT_RETRIED),
    },
}


class EchoPath(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.calls[self.path[1:]] += 1
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.path[1:].encode())


@pytest.fixture
def site():
    with HTTPServer(("127.0.0.1", 0), EchoPath) as server:
        server.calls = Counter()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("sessions", EXPECTED)
def test_printed_change_does_what_the_report_promises(sessions, site, redis_url, database, tmp_path):
    tasks = EXPECTED[sessions]
    with Shop(redis_url, database, tmp_path, app="tests.ops.adoption.metering") as shop:
        shop.environment |= {"SESSIONS": sessions, "SITE": f"http://127.0.0.1:{site.server_port}", "no_proxy": "*"}
        worker = shop.start(concurrency=1)
        for task in tasks:
            until(shop.send(task, task, task=task).successful, 60)
        worker.terminate()
        until(lambda: not worker.alive, 60)
        report = shop.command("adopt", *tasks).stdout
        print(report)

        source, expected = SOURCE, {}
        for task, outcomes in tasks.items():
            advice = read_advice(report, task)
            source = apply_diff(source, advice)
            assert ("does not deduplicate" in advice) == (outcomes is not EXACTLY_ONCE)
            for fault, (promise, rows, reason) in zip(FAULTS, outcomes, strict=True):
                assert promise in advice
                expected[f"{fault}-{task}"] = (rows, reason)
                shop.state.sql("INSERT INTO ledger (note) VALUES (:event)", event=f"{fault}-{task}")
            shop.state.sql(f'CREATE SEQUENCE "cut-{task}"')
        shop.state.sql(CUT)

        (tmp_path / "promoted.py").write_text(source)
        shop.app, shop.environment["PYTHONPATH"] = "promoted", str(tmp_path)
        shop.start(concurrency=1, harness_relay_poll=0.25)
        # One process takes the messages in order, so the duplicates have been handled once the others have.
        for fault in ("duplicate", *FAULTS):
            for task in tasks:
                shop.send(f"{fault}-{task}", f"{fault}-{task}", task=task)

        def is_settled():
            shop.state.sql(  # skips the backoff
                "UPDATE core.inbox i SET available_at = now() FROM core.processed_jobs f "
                "WHERE f.job_id = i.job_id AND f.state = 'waiting' AND available_at > now() AND leased_until IS NULL"
            )
            return all(map(shop.state.settled, expected))

        until(is_settled, 120)
        reasons = {letter.job_id: letter.reason for letter in shop.state.letters()}
        assert {event: (shop.state.effects(event), reasons.get(event)) for event in expected} == expected
        for task in tasks:
            assert (tmp_path / f"kill-{task}").exists()
            assert shop.state.sql(f'SELECT FROM "cut-{task}" WHERE is_called')
            calls = {"refresh": [1, 2, 2], "redeem": [1, 1, 1]}.get(task, [0, 0, 0])
            assert [site.calls[f"{fault}-{task}"] for fault in FAULTS] == calls
