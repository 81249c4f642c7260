"""`make demo-webhooks`: signed GitHub deliveries arrive, some twice, and one needs a replay.

The last line and the exit code report whether each was recorded once and in order. The demo uses HARNESS_DATABASE_URL
and CELERY_BROKER_URL if set, and embedded servers otherwise. It cleans up afterwards.
"""

import contextlib
import hmac
import json
import os
import re
import signal
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from sqlalchemy import func, select

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from examples.demo_kit.running import DemoError, Program, Progress, Servers, Worker, environment, open_servers
from harness import DeadLetterInfo
from harness.dev.process import ServiceError

FILE = Path(__file__).resolve().parent / "github_ledger" / "deliveries.ndjson"
APP = "examples.github_webhooks.app"
SECRET = "known to GitHub and to us"
#: This repository is not followed at first, so its first delivery becomes a dead letter that blocks the rest.
LATE = "Octocoders/Hello-World"
_ANSWERS = re.compile(r"answering at http://127\.0\.0\.1:(\d+)")


class GitHub:
    """A stand-in for GitHub, which sends signed requests and counts the response statuses."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.answers: dict[int, int] = {}

    def send(self, delivery: Mapping[str, Any], secret: str = SECRET) -> str:
        """Send a delivery and return the response."""
        body = json.dumps(delivery["payload"]).encode()
        headers = {
            "Content-Type": "application/json",
            "X-GitHub-Delivery": delivery["id"],
            "X-GitHub-Event": delivery["event"],
            "X-Hub-Signature-256": f"sha256={hmac.new(secret.encode(), body, 'sha256').hexdigest()}",
        }
        # One connection per delivery: the server closes one that is idle for five seconds.
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=15)) as connection:
            connection.request("POST", "/github", body, headers)
            answer = connection.getresponse()
            text = answer.read().decode().strip()
        self.answers[answer.status] = self.answers.get(answer.status, 0) + 1
        return f"{answer.status} {text}"


class Demo:
    """One run, with its own schema and queue."""

    def __init__(self, servers: Servers) -> None:
        # The app reads its configuration from the environment on import.
        os.environ.update(environment(servers) | {"GITHUB_SECRET": SECRET})
        from examples.github_webhooks import app

        self.project, self.harness, self.servers = app, app.harness, servers
        given = [json.loads(line) for line in FILE.read_text(encoding="utf-8").splitlines()]
        self.ping = next(one for one in given if one["event"] == "ping")
        self.deliveries = [one for one in given if one is not self.ping]
        self.programs: list[Program] = []
        self.answers: dict[int, int] = {}

    def run(self) -> list[str]:
        """Run the demo and return any differences from the input. Raises DemoError."""
        self.harness.migrate()
        self.project.Base.metadata.create_all(self.harness.database.engine)
        for name in expected(self.deliveries).keys() - {LATE}:
            self.follow(name)
        serve = ("-A", APP, "harness", "receive", "--http", "--port", "0")
        with Worker(self.servers, APP) as worker, Program(self.servers, "server", *serve) as server:
            self.programs = [worker, server]
            github = GitHub(int(server.wait_for(_ANSWERS)[1]))
            self.answers = github.answers
            worker.wait_until_ready()
            self.send(github)
            self.unblock()
            echo(f"GitHub resends all {len(self.deliveries)}: each is a duplicate")
            for delivery in self.deliveries:
                github.send(delivery)
        return self.differences()

    def send(self, github: GitHub) -> None:
        """Send a ping, a wrongly signed request and all deliveries, every third one twice."""
        echo(f"GitHub sends a ping: {github.send(self.ping)}")
        echo(f"A request has the wrong signature: {github.send(self.deliveries[0], 'a guess')}")
        for number, delivery in enumerate(self.deliveries):
            for _ in range(1 + (number % 3 == 0)):
                github.send(delivery)
        echo(f"GitHub sends {len(self.deliveries)} deliveries, every third one twice: each is stored, then answered")

    def unblock(self) -> None:
        """Follow the missing repository and replay the dead letter that blocks it."""
        late = len(expected(self.deliveries)[LATE])
        self.wait(lambda: self.count_noted() == len(self.deliveries) - late and self.dead_letters(), "the others")
        [dead] = self.dead_letters()
        echo(f"dead letter {dead.id}: {dead.reason}, {dead.error_message}. {late - 1} deliveries wait behind it")
        self.follow(LATE)
        self.harness.dead_letters(actor="demo").replay(dead.id, reason="it is followed")
        self.wait(lambda: self.count_noted() == len(self.deliveries), "all deliveries")
        echo(f"{LATE} is now followed and its dead letter was replayed: the other {late - 1} ran in order")

    def follow(self, name: str) -> None:
        with self.harness.database.begin() as session:
            session.add(self.project.Repository(name=name))

    def count_noted(self) -> int:
        with self.harness.database.begin() as session:
            return session.scalar(select(func.count()).select_from(self.project.Event)) or 0

    def dead_letters(self) -> list[DeadLetterInfo]:
        return self.harness.dead_letters(actor="demo").list(unresolved=True)

    def noted(self) -> dict[str, list[str]]:
        """Return each repository's delivery IDs in the order in which they were recorded."""
        found: dict[str, list[str]] = {}
        event = self.project.Event
        with self.harness.database.begin() as session:
            for name, delivery_id in session.execute(
                select(event.repository, event.delivery_id).order_by(event.repository, event.number)
            ):
                found.setdefault(name, []).append(delivery_id)
        return found

    def differences(self) -> list[str]:
        found = differences(self.deliveries, self.noted())
        if left := self.dead_letters():
            found.append(f"{len(left)} dead letters are open")
        return found

    def wait(self, condition: Callable[[], object], what: str) -> None:
        progress = Progress()
        while not condition():
            if error := next(filter(None, (program.get_error() for program in self.programs)), None):
                raise DemoError(error)
            if progress.has_stopped(self.count_noted()):
                raise DemoError(
                    f"timed out waiting for {what}: {self.count_noted()} of {len(self.deliveries)} recorded"
                )
            time.sleep(0.05)

    def summary(self) -> str:
        requests = sum(self.answers.values())
        return (
            f"requests={requests} refused={requests - self.answers.get(200, 0)} deliveries={len(self.deliveries)} "
            f"noted={self.count_noted()} replayed=1"
        )

    def close(self) -> None:
        """Delete the demo's queues and close its connections."""
        self.harness.close()
        app, source = self.project.app, self.harness.sources["github"]
        with contextlib.suppress(Exception), app.connection_for_write() as connection:
            for queue in (app.amqp.queues[self.servers.service], source.queue):
                declared = queue(connection.default_channel)
                declared.declare()  # on Redis, delete() removes bindings only for declared queues
                declared.delete()


def expected(deliveries: Sequence[Mapping[str, Any]]) -> dict[str, list[str]]:
    """Return each repository's delivery IDs in the order in which they are sent."""
    found: dict[str, list[str]] = {}
    for delivery in deliveries:
        found.setdefault(delivery["payload"]["repository"]["full_name"], []).append(delivery["id"])
    return found


def differences(deliveries: Sequence[Mapping[str, Any]], noted: Mapping[str, Sequence[str]]) -> list[str]:
    """List the deliveries that were lost, repeated or recorded out of order."""
    wanted = expected(deliveries)
    return [
        f"{name}: noted {noted.get(name, [])}, sent {wanted.get(name, [])}"
        for name in sorted(wanted.keys() | noted.keys())
        if noted.get(name) != wanted.get(name)
    ]


def echo(text: str) -> None:
    print(text, flush=True)


def main() -> int:
    """Run the demo and return the exit code. SIGTERM is handled like Ctrl-C."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    last, code = "webhooks: FAILED", 1
    try:
        with open_servers(echo) as servers:
            demo = Demo(servers)
            try:
                found = demo.run()
                for difference in found:
                    echo(f"differs: {difference}")
                last = f"webhooks: {'FAILED' if found else 'ok'} {demo.summary()}"
                code = 1 if found else 0
            finally:
                demo.close()
    except (DemoError, ServiceError) as error:
        last = f"webhooks: FAILED {error}"
    except Exception as error:
        traceback.print_exc()
        last = f"webhooks: FAILED {type(error).__name__}: {error}"
    except KeyboardInterrupt:
        last, code = "webhooks: FAILED interrupted; everything is stopped", 130
    echo(last)
    return code


if __name__ == "__main__":
    sys.exit(main())
