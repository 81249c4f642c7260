"""A logical subscriber as sites run it: an ordinary role owns the tables, and a superuser owns the subscription."""

from sqlalchemy import make_url

from harness.schema.migrations import upgrade
from tests.rigs.servers import TEMPLATE, run_sql, with_database
from tests.rigs.workers import until


class Subscriber:
    """A private server. `tables` creates the application's tables, and `url` connects as the superuser."""

    def __init__(self, servers, tables):
        self._servers = servers
        self.server = servers.own_postgres(wal_retrieve_retry_interval="100ms")
        run_sql(self.server.url, "CREATE ROLE app LOGIN PASSWORD 'dummy'")
        run_sql(self.server.url, f"DROP DATABASE {TEMPLATE}")
        run_sql(self.server.url, f"CREATE DATABASE {TEMPLATE} OWNER app")
        self.url = with_database(self.server.url, TEMPLATE)
        self._owner = make_url(self.url).set(username="app", password="dummy").render_as_string(hide_password=False)
        run_sql(self._owner, tables)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._servers.discard(self.server)

    def migrate(self, revision="head"):
        upgrade(self._owner, revision=revision)

    def subscribe(self, publisher, *, with_tripwires=False):
        """Subscribe to every table but `harness_version`, and `tripwires` unless it is asked for."""
        left_out = ["harness_version", *([] if with_tripwires else ["tripwires"])]
        listing = (
            "SELECT schemaname || '.' || tablename FROM pg_tables WHERE schemaname IN ('public', 'core') "
            "AND tablename <> ALL (%s)"
        )
        tables = ", ".join(name for (name,) in run_sql(self.url, listing, left_out))
        run_sql(publisher, f"CREATE PUBLICATION move FOR TABLE {tables}")
        slot = f"slot_name = {make_url(publisher).database}"
        run_sql(self.url, f"CREATE SUBSCRIPTION move CONNECTION %s PUBLICATION move WITH ({slot})", publisher)

    def wait_for_copy(self):
        copying = "SELECT 1 FROM pg_subscription_rel WHERE srsubstate <> 'r'"
        until(lambda: not run_sql(self.url, copying), 120, "the initial copy")
