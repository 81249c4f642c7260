"""PostgreSQL scenarios. Each returns at the moment the service is back."""

import json
import os
import shutil
import subprocess
import time

from harness.dev.postgres import Postgres
from tests.campaigns.failover.app import TABLES
from tests.campaigns.failover.rig import FailoverRig
from tests.rigs.proxy import Proxy
from tests.rigs.servers import TEMPLATE, run_sql
from tests.rigs.subscriber import Subscriber
from tests.rigs.workers import until


def configure(url: str, name: str, value: str) -> None:
    run_sql(url, f"ALTER SYSTEM SET {name} = %s", value)
    run_sql(url, "SELECT pg_reload_conf()")


def restart_as_standby(server: Postgres) -> None:
    server.stop()
    marker, owner = server.data / "standby.signal", server.data.stat()
    marker.touch()
    os.chown(marker, owner.st_uid, owner.st_gid)
    server.start()


class Standby:
    """A streaming replica, connected through `link`."""

    def __init__(self, rig: FailoverRig, *, synchronous: bool = True) -> None:
        self.rig, primary = rig, rig.postgres
        self.link = Proxy(primary.url)
        rig.callback(self.link.close)
        folder = primary.folder.with_name("standby")
        folder.mkdir()
        rig.callback(shutil.rmtree, folder)
        (folder / "state.json").write_text(json.dumps({"password": primary.password}))
        primary.stop()
        subprocess.run(["cp", "-a", primary.data, folder], check=True)
        primary.start()
        self.server = Postgres(folder, fsync=False, settings={"primary_conninfo": self.link.url})
        rig.callback(self.server.stop)
        restart_as_standby(self.server)
        if synchronous:
            configure(primary.url, "synchronous_standby_names", "*")
        streaming = "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = %s"
        until(lambda: rig.sql(streaming, "sync" if synchronous else "async"), 60)

    def promote(self) -> None:
        run_sql(self.server.url, "SELECT pg_promote()")
        self.rig.point_to(self.server.port)


def synchronous_failover(rig: FailoverRig) -> None:
    """The primary is killed and its synchronous standby is promoted."""
    standby = Standby(rig)
    rig.start()
    rig.postgres.kill()
    standby.promote()


def writer_becomes_reader(rig: FailoverRig, seconds: float = 8.0) -> None:
    """The writer restarts as a reader and stays up. Its name points there for eight more seconds."""
    standby = Standby(rig)
    rig.start()
    restart_as_standby(rig.postgres)
    time.sleep(seconds)
    standby.promote()


def cancelled_commits(rig: FailoverRig) -> None:
    """Commits that wait for an unreachable standby are cancelled, then that standby is promoted."""
    standby = Standby(rig)
    rig.start()
    standby.link.go_silent()
    waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name <> 'producer'"
    cancelled = 0
    for _ in range(30):
        cancelled += len(rig.sql(f"SELECT pg_cancel_backend(pid) {waiting}"))
        time.sleep(0.1)
    assert cancelled, "no commit was waiting"
    rig.postgres.kill()
    standby.promote()


def asynchronous_failover(rig: FailoverRig) -> None:
    """An asynchronous standby that is two seconds behind is promoted."""
    standby = Standby(rig, synchronous=False)
    rig.start()
    standby.link.go_silent()
    time.sleep(2)
    rig.postgres.kill()
    standby.promote()


def frozen_worker(rig: FailoverRig) -> None:
    """A worker stops for good while it holds a row that every job updates."""
    rig.arguments = {"shared": True}
    rig.start(task_time_limit=8)
    marker = rig.folder / "frozen"
    rig.harness.app.tasks["freeze"].delay(str(marker))
    until(marker.exists, 60)


def idle_timeout(rig: FailoverRig) -> None:
    """The server ends transactions after two idle seconds, and some jobs wait three seconds for an API."""
    configure(rig.database, "idle_in_transaction_session_timeout", "2s")
    rig.start()
    for number in range(3):
        rig.enqueue(f"slow-{number}", seconds=3)


def full_disk(rig: FailoverRig) -> None:
    """Writes fail with disk_full, simulated by triggers: first the application's, then all of them."""
    rig.sql("""
        CREATE TABLE full_schemas (name text);
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF TG_TABLE_SCHEMA IN (SELECT name FROM full_schemas) THEN RAISE disk_full; END IF;
            RETURN NEW;
        END $$
    """)
    for table in ("effects", "core.inbox", "core.processed_jobs", "core.dead_letters"):
        rig.sql(f"CREATE TRIGGER fail BEFORE INSERT OR UPDATE ON {table} FOR EACH ROW EXECUTE FUNCTION fail()")
    rig.start()
    for schema in ("public", "core"):
        rig.sql("INSERT INTO full_schemas VALUES (%s)", schema)
        time.sleep(4)
    rig.sql("DELETE FROM full_schemas")


def refused_connections(rig: FailoverRig) -> None:
    """The database drops its connections and accepts none for ten seconds."""
    rig.start()
    run_sql(rig.postgres.url, f"ALTER DATABASE {TEMPLATE} ALLOW_CONNECTIONS false")
    rig.database_proxy.cut_all()
    time.sleep(10)
    run_sql(rig.postgres.url, f"ALTER DATABASE {TEMPLATE} ALLOW_CONNECTIONS true")


def subscribe(rig: FailoverRig) -> Subscriber:
    subscriber = rig.enter_context(Subscriber(rig.run.servers, TABLES))
    subscriber.migrate()
    subscriber.subscribe(rig.database)
    subscriber.wait_for_copy()
    return subscriber


def logical_subscriber(rig: FailoverRig) -> None:
    """A subscriber whose tables belong to an ordinary role copies them under load, and receives every later job."""
    rig.start()
    subscriber = subscribe(rig)
    rig.enqueue("streamed")
    rig.wait_for_load()
    arrived = "SELECT 1 FROM effects JOIN core.processed_jobs ON job_id = name WHERE name = 'streamed'"
    until(lambda: run_sql(subscriber.url, arrived), 120, "the subscriber has the job's effect and its fence")


def logical_move(rig: FailoverRig) -> None:
    """The tables move by logical replication, following the documented procedure."""
    rig.start()
    rig.workers.stop()
    rig.wait_for_load()
    rig.enqueue("moved", ordering_key="key")
    subscriber = subscribe(rig)
    run_sql(subscriber.url, "DROP SUBSCRIPTION move")
    rig.point_to(subscriber.server.port)
    findings = json.loads(rig.command("check", "--json"))["findings"]
    assert [one["verdict"] for one in findings if one["name"] == "sequences"] == ["broken"]
    rig.command("reorder", "--yes")
    rig.harness.database.dispose()  # the procedure starts the producers on the new server too
    rig.workers.revive()


SCENARIOS = (
    synchronous_failover,
    writer_becomes_reader,
    cancelled_commits,
    frozen_worker,
    idle_timeout,
    full_disk,
    refused_connections,
    logical_subscriber,
    logical_move,
)
