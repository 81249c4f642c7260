"""Run each service as real processes, and operate it as its customers and operators would."""

import os
import signal
import socket
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx2
from celery import Celery
from redis import Redis
from sqlalchemy import create_engine, make_url, text

from examples.billing.tests.mock_provider import Json, MockProvider, sign_event
from examples.billing_demo.timing import RECOVERY
from examples.demo_kit.running import ROOT, DemoError
from harness.dev.process import ProcessTree

PROJECT = ROOT / "examples" / "billing"
SECRET = "known to the provider and to us"
#: Seconds that any one step may take on a busy machine.
PATIENCE = 180.0
#: Keeps the ID and body of each job, so that the demo can send one again.
_NOTE_JOBS = """
CREATE TABLE sent (job_id text, body text);
CREATE FUNCTION note_job() RETURNS trigger LANGUAGE plpgsql AS
'BEGIN INSERT INTO public.sent VALUES (NEW.job_id, encode(NEW.body, ''escape'')); RETURN NULL; END';
CREATE TRIGGER note_job AFTER INSERT ON core.inbox FOR EACH ROW EXECUTE FUNCTION note_job()
"""


class Service(ExitStack, ABC):
    """One implementation of the payments, with a database and a provider of its own."""

    title: str
    app: str
    queue: str

    def __init__(self, database: str, broker: str, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.broker = broker
        self.provider = self.enter_context(MockProvider())
        self.engine = create_engine(
            make_url(database).set(drivername="postgresql+psycopg2"), isolation_level="AUTOCOMMIT"
        )
        self.callback(self.engine.dispose)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("HARNESS_", "CELERY_"))}
        self._environment = inherited | {
            "DATABASE_URL": database,
            "CELERY_BROKER_URL": broker,
            "PROVIDER_URL": self.provider.url,
            "PROVIDER_KEY": "for-the-mock",
            "WEBHOOK_SECRET": SECRET,
            "no_proxy": "127.0.0.1",
            "PYTHONPATH": f"{PROJECT}{os.pathsep}{ROOT}",
            "PYTHONUNBUFFERED": "1",
        }
        self._logs: list[Path] = []

    def launch(self, *command: str) -> ProcessTree:
        """Start `python -m COMMAND`. It ends with the demo."""
        self._logs.append(log := self.folder / f"{self.app}-{len(self._logs)}.log")
        arguments = [sys.executable, "-m", *command]
        process = ProcessTree(
            arguments, folder=self.folder, log=log, death_signal=signal.SIGKILL, env=self._environment
        )
        self.callback(process.kill_all)
        return process

    def run(self, *command: str) -> None:
        """Run `python -m COMMAND` to its end. Raises DemoError if it fails."""
        process = self.launch(*command)
        self.wait(lambda: process.poll() is not None, " ".join(command))
        if process.poll():
            raise DemoError(f"{' '.join(command)} failed:\n{self._logs[-1].read_text()[-2000:]}")

    def read_logs(self) -> str:
        return "".join(log.read_text(errors="replace") for log in self._logs)

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Poll until `condition` is true. Raises DemoError."""
        deadline = time.monotonic() + PATIENCE
        while not condition():
            if time.monotonic() > deadline:
                raise DemoError(f"{self.title}: timed out waiting for {what}:\n{self.read_logs()[-3000:]}")
            time.sleep(0.1)

    def sql(self, statement: str, **values: Any) -> list[Any]:
        with self.engine.connect() as connection:
            result = connection.execute(text(statement), values)
            return list(result.scalars()) if result.returns_rows else []

    def start(self) -> None:
        """Migrate the database and start the service."""
        self.run("alembic", "-c", str(PROJECT / "alembic.ini"), "upgrade", "head")

    def start_worker(self) -> ProcessTree:
        options = ("--concurrency=4", "--loglevel=INFO", "--without-gossip", "--without-mingle")
        worker = self.launch("celery", "-A", self.app, "worker", *options)
        worker.wait_until(lambda: " ready." in self._logs[-1].read_text(errors="replace"), PATIENCE, "it is ready")
        return worker

    def start_beat(self, name: str) -> ProcessTree:
        return self.launch("celery", "-A", self.app, "beat", "--loglevel=INFO", f"--schedule={self.app}-{name}")

    def count_sending_beats(self) -> int:
        return sum("Sending due task renewals" in log.read_text(errors="replace") for log in self._logs)

    def list_due(self) -> set[str]:
        return set(self.sql("SELECT name FROM payments WHERE state = 'due'"))

    def let_pass(self, days: int) -> None:
        """Make everything that has happened so far that much older."""
        # This waits for the attempts that have locked a row, so none spans the leap.
        self.sql("UPDATE payments SET created_at = created_at - make_interval(days => :days)", days=days)
        for payment in self.provider.select():
            payment["created"] -= days * 86400

    def pay_and_crash(self, order: int, customer: str) -> None:
        """Ask for an order's payment in a process that is killed right after its commit."""
        process = self.launch("examples.billing_demo.crash", self.app, str(order), customer)
        self.wait(lambda: process.poll() is not None, "the crash")
        if process.returncode != -signal.SIGKILL or f"order-{order}" not in self.list_due():
            raise DemoError(f"the process was not killed after its commit:\n{self.read_logs()[-2000:]}")

    def empty_broker(self) -> None:
        """Wait until the broker has a message, and then delete all of its data."""
        with Redis.from_url(self.broker) as broker:
            self.wait(lambda: broker.llen(self.queue), "a message in the broker")
            broker.flushdb()

    @abstractmethod
    def is_idle(self) -> bool:
        """Return whether the service has no payment left to work on."""

    @abstractmethod
    def pay(self, order: int, customer: str) -> None:
        """Ask for an order's payment."""

    @abstractmethod
    def refund(self, order: int) -> None:
        """Ask for an order's refund."""

    @abstractmethod
    def list_failed(self) -> set[str]:
        """Return the payments on which the service has given up."""

    @abstractmethod
    def replay(self) -> None:
        """Run those payments again, as an operator would."""

    @abstractmethod
    def resend(self, name: str) -> None:
        """Prune, deliver a finished payment's message again, and wait until it has been handled."""

    @abstractmethod
    def report(self, payment: Json) -> None:
        """Deliver the provider's webhook."""


class Billing(Service):
    title = "examples/billing"
    app = "examples.billing_demo.hurried"
    queue = "billing"

    def start(self) -> None:
        super().start()
        self.run("celery", "-A", self.app, "harness", "migrate")
        self.sql(_NOTE_JOBS)
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        self.launch("uvicorn", "billing.api:api", "--host=127.0.0.1", f"--port={port}")
        self.wait(lambda: "Uvicorn running" in self.read_logs(), "the web server")
        self._web = self.enter_context(httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False))
        self._web.headers["Connection"] = "close"

    def pay(self, order: int, customer: str) -> None:
        self._web.put(f"/orders/{order}/payment", json={"customer": customer, "cents": 500}).raise_for_status()

    def refund(self, order: int) -> None:
        self._web.put(f"/orders/{order}/refund").raise_for_status()

    def let_pass(self, days: int) -> None:
        super().let_pass(days)
        for table, column in (("inbox", "created_at"), ("processed_jobs", "processed_at")):
            self.sql(f"UPDATE core.{table} SET {column} = {column} - make_interval(days => :days)", days=days)

    def empty_broker(self) -> None:
        relay = self.launch("celery", "-A", self.app, "harness", "relay")  # publishes while no worker is running
        super().empty_broker()
        relay.end()

    def is_idle(self) -> bool:
        return not self.sql("SELECT 1 FROM core.inbox WHERE task LIKE '%settle_payment'")

    def list_failed(self) -> set[str]:
        return set(self.sql("SELECT payload->'kwargs'->>'name' FROM core.dead_letters WHERE status = 'pending_review'"))

    def replay(self) -> None:
        letters = self.sql("SELECT id::text FROM core.dead_letters WHERE status = 'pending_review'")
        self.run("celery", "-A", self.app, "harness", "dead-letters", "replay", *letters)

    def resend(self, name: str) -> None:
        job_id, *_ = self.sql("SELECT DISTINCT job_id FROM sent WHERE position(:name IN body) > 0", name=f'"{name}"')
        self.run("celery", "-A", self.app, "harness", "prune")
        fence = "SELECT 1 FROM core.processed_jobs WHERE job_id = :id"
        if self.sql(fence, id=job_id):
            raise DemoError("the fence was not pruned")
        enqueue = """SELECT core.enqueue(service => 'billing', task => 'billing.payments.settle_payment',
            queue => 'billing', kwargs => json_build_object('name', :name), job_id => :id)"""
        self.sql(enqueue, name=name, id=job_id)
        self.wait(lambda: self.sql(fence, id=job_id), "the resent job")

    def report(self, payment: Json) -> None:
        body, headers = sign_event(payment, SECRET)
        self._web.post("/hooks/provider", content=body, headers=headers).raise_for_status()


class Plain(Service):
    title = "plain Celery"
    app = "examples.billing_demo.plain"
    queue = "celery"

    def start(self) -> None:
        super().start()
        self._sender = self.enter_context(Celery(broker=self.broker, set_as_current=False))
        self.sql("CREATE TABLE given_up (name text)")

    def start_worker(self) -> ProcessTree:
        # kombu restores overdue messages at startup, and then only every 100 seconds.
        if " ready." in self.read_logs():
            time.sleep(RECOVERY)
        return super().start_worker()

    def _send(self, name: str) -> str:
        return str(self._sender.send_task("settle", [name]).id)

    def pay(self, order: int, customer: str) -> None:
        insert = (
            "INSERT INTO payments VALUES ('order-' || :order, :customer, 500) ON CONFLICT DO NOTHING RETURNING name"
        )
        for name in self.sql(insert, order=order, customer=customer):
            self._send(name)

    def refund(self, order: int) -> None:
        insert = """INSERT INTO payments SELECT 'refund-' || name, customer, cents, provider_id FROM payments
            WHERE name = 'order-' || :order ON CONFLICT DO NOTHING RETURNING name"""
        for name in self.sql(insert, order=order):
            self._send(name)

    def is_idle(self) -> bool:
        with Redis.from_url(self.broker) as broker:
            return not broker.exists(self.queue, "unacked")

    def list_failed(self) -> set[str]:
        return set(self.sql("SELECT name FROM given_up"))

    def replay(self) -> None:
        for name in self.sql("DELETE FROM given_up RETURNING name"):
            self._send(name)

    def resend(self, name: str) -> None:
        task_id = self._send(name)
        self.wait(lambda: f"[{task_id}] succeeded" in self.read_logs(), "the resent task")

    def report(self, payment: Json) -> None:
        self._send(payment["metadata"]["name"])

    def sweep(self) -> None:
        """Send a task for every payment that is still due, as a hand-written outbox would."""
        for name in self.list_due():
            self._send(name)
        self.wait(lambda: self.list_due() <= self.list_failed(), "the swept payments")
