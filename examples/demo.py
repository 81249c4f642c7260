"""`make demo`: a real worker handles duplicate, invalid and crashing webhook deliveries.

The last line and the exit code report whether the ledger and dead letters match the input. The demo uses
HARNESS_DATABASE_URL and CELERY_BROKER_URL if set, and embedded servers otherwise. It cleans up afterwards.
"""

import contextlib
import os
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from sqlalchemy import text

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from examples.demo_kit.check import differences
from examples.demo_kit.plan import LATE, Message, make
from examples.demo_kit.running import DemoError, Progress, Servers, Worker, environment, open_servers
from examples.demo_kit.state import State
from examples.demo_kit.view import View
from harness.dev.process import ServiceError

#: The size of the import.
ROWS = 300


class Demo:
    """One run, with its own schema and queue."""

    def __init__(self, servers: Servers, view: View) -> None:
        # The app reads its configuration from the environment on import.
        os.environ.update(environment(servers))
        from examples.github_ledger import trouble

        self.app, self.harness = trouble.app, trouble.harness
        self.servers, self.view, self.plan, self.state = servers, view, make(), State(servers)
        self.sent = 0

    def run(self) -> list[str]:
        """Run the demo and return any differences from the plan. Raises DemoError."""
        self.prepare()
        with Worker(self.servers, "examples.github_ledger.trouble") as worker:
            self.worker = worker
            worker.wait_until_ready()
            self.send_all()
            self.replay()
            self.send("duplicates, later", self.plan.late_duplicates)
            self.settle()
            return differences(self.plan, self.state, self.outcomes()) + self.run_import() + self.race_a_commit()

    def prepare(self) -> None:
        """Create the tables, and an account for each repository but one."""
        from examples.github_ledger.ledger import create_tables, open_account

        self.harness.migrate()
        create_tables(self.harness.database.engine)
        with self.harness.database.begin() as session:
            for repository in sorted(self.plan.repositories - {LATE}):
                open_account(session, repository)
        self.view.echo("migrated; starting a worker with two processes and a relay")

    def send_all(self) -> None:
        """Send every job, some of them twice."""
        plan = self.plan
        broken = sum(message.job_id in plan.dead_letters for message in plan.first)
        self.view.echo(
            f"{len(plan.first)} jobs, {broken} of them invalid or always failing; {len(plan.replayed)} for {LATE},"
        )
        self.view.echo("which has no account yet; one kills its process, three fail twice")
        again = {message.job_id: 2 for message in plan.duplicates}
        self.send("deliveries", (copy for s in plan.first for copy in [s] * (1 + again.get(s.job_id, 0))))
        self.settle()
        self.view.dead_letters([dead for dead in self.state.dead_letters() if dead.open])

    def replay(self) -> None:
        """Open the missing account and replay its dead letters."""
        from examples.github_ledger.ledger import open_account

        with self.harness.database.begin() as session:
            open_account(session, LATE)
        dead_letters = [dead for dead in self.state.dead_letters() if dead.reason == "permanent"]
        self.view.echo(
            f"an account for {LATE} is open now: replaying the {len(dead_letters)} dead letters that wait for it"
        )
        for dead in dead_letters:
            self.harness.dead_letters(actor="demo").replay(dead.id, reason="account opened")
            self.sent += 1
        self.settle()

    def run_import(self) -> list[str]:
        """Run an import that commits row by row and is killed twice, and return any difference."""
        self.view.echo(f"importing {ROWS} rows with atomic=False and once(), one commit each")
        with self.harness.database.begin() as session:
            session.execute(text("CREATE TABLE stars (number int)"))
        job_id = self.app.tasks["github_ledger.import_stars"].delay(ROWS).id
        self.sent += 1
        self.settle()
        kills = self.worker.outcomes().count(("deferred", job_id))
        with self.harness.database.begin() as session:
            rows, distinct = session.execute(text("SELECT count(*), count(DISTINCT number) FROM stars")).one()
        result = f"the import was killed {kills} times and wrote {rows} rows, {rows - distinct} of them twice"
        self.view.echo(result)
        return [] if rows == distinct == ROWS else [result]

    def race_a_commit(self) -> list[str]:
        """Send a job a second before its row is committed, as a request may, and return any difference."""
        with self.harness.database.begin() as session:
            session.execute(text("CREATE TABLE orders (id int, shipped boolean DEFAULT false)"))
        with self.harness.database.begin() as session:
            session.execute(text("INSERT INTO orders VALUES (1)"))
            self.app.tasks["github_ledger.ship"].delay(1)
            time.sleep(1)
        self.sent += 1
        self.settle()
        with self.harness.database.begin() as session:
            is_shipped = session.scalar(text("SELECT shipped FROM orders"))
        result = f"a job that was sent a second before its order's commit {'shipped' if is_shipped else 'missed'} it"
        self.view.echo(result)
        return [] if is_shipped else [result]

    def send(self, what: str, messages: Iterable[Message]) -> None:
        """Publish the messages without waiting for their results."""
        before = self.sent
        for message in messages:
            if message.body is None:
                self.app.tasks[message.task].apply_async(kwargs=message.kwargs, task_id=message.job_id)
            else:
                self.send_raw(message)
            self.sent += 1
            self.show_progress()
        self.view.echo(f"sent: {self.sent - before} {what}")

    def send_raw(self, message: Message) -> None:
        """Publish an undecodable message."""
        with self.app.producer_pool.acquire(block=True) as producer:
            producer.publish(
                message.body,
                routing_key=self.servers.service,
                content_type="application/json",
                content_encoding="utf-8",
                headers={"lang": "py", "task": message.task, "id": message.job_id},
                correlation_id=message.job_id,
            )

    def settle(self) -> None:
        """Wait until every delivery has an outcome and the inbox is empty."""
        progress = Progress()
        while self.ended() < self.sent or self.state.waiting():
            self.show_progress()
            if error := self.worker.get_error():
                raise DemoError(error)
            if progress.has_stopped(self.outcomes().total()):
                raise DemoError(
                    f"stalled: {self.ended()} of {self.sent} deliveries have ended, {self.state.waiting()} jobs wait"
                )
            time.sleep(0.1)
        self.show_progress()

    def outcomes(self) -> Counter[str]:
        return Counter(outcome for outcome, _ in self.worker.outcomes())

    def ended(self) -> int:
        """Count final outcomes. A deferred delivery is followed by another."""
        outcomes = self.outcomes()
        return outcomes.total() - outcomes["deferred"]

    def show_progress(self) -> None:
        dead_letters = sum(dead.open for dead in self.state.dead_letters())
        self.view.show(self.outcomes(), self.state.ledger().total(), self.state.waiting(), dead_letters)

    def close(self) -> None:
        """Delete the demo's queue and close its connections."""
        self.state.close()
        self.harness.close()
        with contextlib.suppress(Exception), self.app.connection_for_write() as connection:
            queue = self.app.amqp.queues[self.servers.service](connection.default_channel)
            queue.declare()  # on Redis, delete() removes bindings only for queues that this connection declared
            queue.delete()

    def explain(self) -> None:
        """Explain the numbers in the summary line."""
        jobs, done = len(self.plan.first), self.state.ledger().total()
        self.view.echo(
            f"{jobs} jobs came in {self.plan.deliveries} deliveries. {done} took effect, once each: a row in the"
        )
        self.view.echo(f"table ledger. The other {jobs - done} are dead letters.")

    def summary(self) -> str:
        plan, ledger = self.plan, self.state.ledger().total()
        dead_letters = sum(dead.open for dead in self.state.dead_letters())
        duplicates = len(plan.duplicates) + len(plan.late_duplicates)
        return (
            f"deliveries={plan.deliveries} effects={ledger} duplicates={duplicates} letters={dead_letters} "
            f"replayed={len(plan.replayed)}"
        )


def main() -> int:
    """Run the demo and return the exit code. SIGTERM is handled like Ctrl-C."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    started, view, last, code = time.monotonic(), View(), "demo: FAILED", 1
    try:
        with open_servers(view.echo) as servers:
            demo = Demo(servers, view)
            try:
                found = demo.run()
                for difference in found:
                    view.echo(f"differs: {difference}")
                last = f"demo: {'FAILED' if found else 'ok'} {demo.summary()}"
                code = 1 if found else 0
                if not found:
                    demo.explain()
            finally:
                demo.close()
    except (DemoError, ServiceError) as error:
        last = f"demo: FAILED {error}"
    except Exception as error:
        traceback.print_exc()
        last = f"demo: FAILED {type(error).__name__}: {error}"
    except KeyboardInterrupt:
        last, code = "demo: FAILED interrupted; everything is stopped", 130
    finally:
        view.close()
    view.echo(f"took {time.monotonic() - started:.0f} s")
    view.echo(last)
    return code


if __name__ == "__main__":
    sys.exit(main())
