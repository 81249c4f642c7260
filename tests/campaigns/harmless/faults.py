"""What happens to PostgreSQL or the workers during a round. Each fault lasts until the round's tasks have ended."""

import time
from contextlib import closing, contextmanager, nullcontext
from urllib.parse import urlsplit

import psycopg2

from tests.rigs.servers import Databases, run_sql
from tests.rigs.silent_proxy import SilentProxy
from tests.rigs.workers import until

LATENCY = 0.05


class Server:
    """A private PostgreSQL. The application reaches it at `url`, through a proxy and as an ordinary role."""

    def __init__(self, postgres):
        self.postgres = postgres
        self.admin = Databases(postgres.url).make()
        self.run("CREATE ROLE shop LOGIN PASSWORD 'shop' IN ROLE pg_read_all_data, pg_write_all_data")
        parts = urlsplit(self.admin)
        self.proxy = SilentProxy(parts._replace(netloc=f"shop:shop@{parts.hostname}:{parts.port}").geturl())
        self.url = self.proxy.url

    def run(self, statement):
        return run_sql(self.admin, statement)


@contextmanager
def stopped(server, sides):
    server.postgres.stop()
    yield
    server.postgres.start()


@contextmanager
def silent(server, sides):
    server.proxy.accepting.clear()
    server.proxy.shut_open_links()
    yield
    server.proxy.resume()


@contextmanager
def slow(server, sides):
    usual, server.proxy.on_request = server.proxy.on_request, lambda link, data: time.sleep(LATENCY)
    yield
    server.proxy.on_request = usual


@contextmanager
def read_only(server, sides):
    server.run("ALTER SYSTEM SET default_transaction_read_only = on")
    server.run("SELECT pg_reload_conf()")
    yield
    server.run("ALTER SYSTEM RESET default_transaction_read_only")
    server.run("SELECT pg_reload_conf()")


@contextmanager
def out_of_connections(server, sides):
    server.run("ALTER ROLE shop CONNECTION LIMIT 0")
    server.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'shop'")
    yield
    server.run("ALTER ROLE shop CONNECTION LIMIT -1")


@contextmanager
def locked(server, sides):
    [(tables,)] = server.run("SELECT string_agg('core.' || tablename, ', ') FROM pg_tables WHERE schemaname = 'core'")
    with closing(psycopg2.connect(server.admin)) as connection, connection.cursor() as cursor:

        def lock():
            try:
                cursor.execute(f"LOCK {tables} NOWAIT")  # waiting could deadlock with the workers
            except psycopg2.OperationalError:
                return connection.rollback()
            return True

        until(lock, 120, "the tables are locked")
        yield


@contextmanager
def missing(server, sides):
    server.run("ALTER SCHEMA core RENAME TO gone")
    yield
    server.run("ALTER SCHEMA gone RENAME TO core")


@contextmanager
def restart(server, sides):
    """Start each side's next worker. The script stops the older one while tasks arrive."""
    for worker in [side.launch_worker() for side in sides]:
        worker.wait_for_log(" ready.")
    yield
    until(lambda: not any(side.workers[-2].alive for side in sides), 120, "the older workers have stopped")


def undisturbed(server, sides):
    return nullcontext()


FAULTS = {
    "undisturbed": undisturbed,
    "stopped": stopped,
    "silent": silent,
    "slow": slow,
    "read-only": read_only,
    "out-of-connections": out_of_connections,
    "locked": locked,
    "missing": missing,
    "killed-child": undisturbed,  # the tasks of this round kill their own process
    "restart": restart,
}
