"""The `site` fixture: `harness dev` on each broker, with one job for every outcome that Flower can show."""

from __future__ import annotations

import base64
import json
import os
import re
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from celery import Celery
from playwright.sync_api import Page

from harness.arguments.message import job_key
from harness.dev.process import free_port
from tests.conftest import BROKERS
from tests.dev.running import Dev
from tests.rigs.browser import Browser
from tests.rigs.forked import Forked, celery
from tests.rigs.servers import Servers
from tests.rigs.urls import read_url
from tests.rigs.workers import ROOT, State, until

APP = "tests.worker.flower.app"
#: The placeholder for a secret argument.
HIDDEN = "{'account_id': '…', 'points': 1}"
SECRET = 987_654_321
#: A message that is not in Celery's format.
FOREIGN = b'{"event": "order.paid"}'
#: The event timestamp for each state.
TIMES = {"SUCCESS": "succeeded", "FAILURE": "failed", "RETRY": "retried", "REVOKED": "revoked", "STARTED": "started"}
#: Redis comes first, as in `on_one_broker`, because pytest groups tests by parameter index.
SITES = BROKERS[::-1]
#: For page behaviour that does not depend on the broker.
on_one_broker = pytest.mark.parametrize("site", SITES[:1], indirect=True)


class Site:
    """A running `harness dev`. `ids` maps each scenario to its job ID."""

    def __init__(self, dev: Dev, url: str, login: tuple[str, str], client: Celery, state: State, env: dict[str, str]):
        self.dev, self.url, self.login, self.client, self.state, self.env = dev, url, login, client, state, env
        self.ids: dict[str, str] = {}
        #: Whether pages are opened in a browser for this broker.
        self.shows = env["CELERY_BROKER_URL"].startswith("redis")

    def send(self, scenario: str, task: str, **more: Any) -> str:
        """Send a job and record its ID for the scenario."""
        job_id = self.ids.setdefault(scenario, f"order-{1000 + len(self.ids)}")
        # Celery's event state moves a job from RETRY back to PENDING if the producer's event arrives last.
        self.client.conf.task_send_sent_event = scenario == "succeeded"
        self.client.send_task(task, task_id=job_id, queue="shop", **more)
        return job_id

    def get_task_info(self, scenario: str) -> dict[str, Any]:
        """Return Flower's record of the scenario's job, which is empty if it has none."""
        return self._asked(f"api/task/info/{self.ids[scenario]}")

    def has_seen_worker(self) -> bool:
        """Whether Flower has seen a worker. It misses events sent before then."""
        return bool(self._asked("workers?json=1")["data"])

    def text(self, path: str, method: str = "GET") -> str:
        """Return Flower's response body, or raise HTTPError."""
        request = urllib.request.Request(f"{self.url}/{path}", method=method)
        request.add_header("Authorization", "Basic " + base64.b64encode(":".join(self.login).encode()).decode())
        return read_url(request).decode()

    def _asked(self, path: str) -> dict[str, Any]:
        try:
            known: dict[str, Any] = json.loads(self.text(path))
            return known
        except urllib.error.HTTPError as error:
            if error.code == 404:
                return {}
            raise

    def await_state(self, scenario: str, state: str, since: float = 0.0) -> dict[str, Any]:
        """Wait until Flower reports the state from an event no older than `since`."""

        def is_so() -> dict[str, Any]:
            known = self.get_task_info(scenario)
            return known if known.get("state") == state and known[TIMES[state]] >= since else {}

        found: dict[str, Any] = until(is_so, 120, f"{state} of {scenario}")
        return found

    def harness(self, *words: str) -> Any:
        """Run a `harness` command and return its JSON output."""
        done = celery(["-A", APP, "harness", *words, "--json"], self.env, ROOT)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def letter(self, scenario: str) -> dict[str, Any]:
        """Return the output of `dead-letters show` for the scenario's job."""
        found: dict[str, Any] = self.harness("dead-letters", "show", str(self.state.letter(self.ids[scenario]).id))
        return found

    def open(self, browser: Browser, path: str = "", **more: Any) -> Page:
        return browser.open(f"{self.url}/{path}", login=self.login, **more)

    def complaints(self) -> list[str]:
        """Return Flower's warnings and errors, except those caused by polling for a job too early."""
        printed = re.findall(r"^ *flower \| .*$", self.dev.output, re.M)
        return [line for line in printed if "404 GET /api/task/info/" not in line]


@pytest.fixture(scope="module", params=SITES)
def site(request: pytest.FixtureRequest, servers: Servers, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    database, broker = servers.databases().make(), getattr(servers, f"{request.param}_url")()
    folder = tmp_path_factory.mktemp("flower")
    env = os.environ | {
        "HARNESS_DATABASE_URL": database,
        "CELERY_BROKER_URL": broker,
        "FLOWER_PORT": str(free_port()),
        "FLOWER_TASKS_COLUMNS": "name,uuid,state,received,runtime",
    }
    if request.param == "rabbitmq":
        env["FLOWER_BROKER_API"] = servers.rabbitmq_api()
    state = State(database)
    state.sql("CREATE TABLE credits (account_id int, points int)")
    state.sql("CREATE TABLE customers (id int)")
    client = Celery("client", broker=broker, set_as_current=False)
    command = ["-A", APP, "harness", "dev", "--configured", "--no-console", "--data", str(folder / "data")]
    process = Forked(command, ROOT, env, folder / "output", programs=4)
    dev = Dev(process, folder / "output", folder / "data")
    try:
        found = dev.wait_for(r"dev \| flower +http://(\w+):([\w-]+)@(127\.0\.0\.1:\d+)/", 300)
        dev.wait_for("started; Ctrl-C stops all", 120)
        made = Site(dev, f"http://{found[3]}", (found[1], found[2]), client, state, env)
        _run_scenarios(made)
        yield made
    finally:
        process.send_signal(signal.SIGINT)
        try:
            process.wait(60)
        finally:
            process.kill()
            process.wait()
            client.close()
            state.close()
            servers.databases().drop(database)
            if request.param == "rabbitmq":
                servers.close_rabbitmq_url(broker)


def _run_scenarios(site: Site) -> None:
    revoked = site.ids.setdefault("revoked", "order-1000")
    until(lambda: site.client.control.revoke(revoked, reply=True, timeout=10, limit=1), 30, "a worker that answers")
    until(site.has_seen_worker, 60, "a worker that Flower has heard")
    site.send("succeeded", "shop.credit_points", kwargs={"account_id": 7, "points": 50})
    site.send("retried", "shop.charge_card", kwargs={"order": "4711"})
    site.send("dead", "shop.send_invoice", kwargs={"customer": 7})
    site.send("replayed", "shop.open_account", kwargs={"customer": 8})
    site.send("killed", "shop.render_pdf", kwargs={"order": "4711"})
    site.send("invalid", "shop.credit_points", kwargs={"account_id": 7, "points": -1})
    site.send("revoked", "shop.credit_points", kwargs={"account_id": 1, "points": 1})
    site.send("unknown", "shop.not_yet_deployed", kwargs={"order": "4711"})
    site.send("waits for its eta", "shop.credit_points", kwargs={"account_id": 3, "points": 1}, countdown=3600)
    site.send("secret", "shop.credit_points", kwargs={"account_id": SECRET, "points": 1}, kwargsrepr=HIDDEN)
    site.send("plain", "shop.plain", args=[1])
    site.ids["foreign"] = job_key(None, FOREIGN)
    with site.client.producer_pool.acquire(block=True) as producer:
        producer.publish(
            FOREIGN, exchange="", routing_key="shop", content_type="application/json", content_encoding="utf-8"
        )
    for scenario in ("runs", "runs, too"):
        site.send(scenario, "shop.import_orders", kwargs={"seconds": 8})
    # Both processes are busy, so the job expires before it starts. With `expires=`, RabbitMQ could drop it.
    expires = (datetime.now(UTC) + timedelta(seconds=5)).isoformat()
    site.send("expired", "shop.credit_points", kwargs={"account_id": 2, "points": 1}, headers={"expires": expires})
