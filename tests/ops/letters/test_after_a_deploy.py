"""Work fails on a real worker, the operator deploys a fix, and then does what the dead letter says."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from celery import Celery

from harness import Harness
from harness.failures.failure import Reason
from harness.failures.reasons import ADVICE
from harness.ops.access.identity import HIGHEST, Identity, Permission
from harness.ops.admin import Admin
from harness.ops.letters.bulk_queries import BulkRequest
from harness.store.dead_letter_search import Filter
from tests.ops.cli.conftest import Shell
from tests.ops.letters import deployed_app
from tests.rigs.forked import Forked
from tests.rigs.servers import Servers
from tests.rigs.workers import ROOT, ForkedWorker, State, until


class ShopWorker(ForkedWorker):
    app = deployed_app.__name__


class Shop(Shell):
    """One release of the app: its producer, its command line and its worker."""

    def __init__(self, app: Celery, worker: ShopWorker, state: State) -> None:
        self.app = app
        self.harness = Harness.of(app)
        self.worker = worker
        self.state = state

    def send(self, job_id: str, task: str, *args: Any, **options: Any) -> None:
        self.app.signature(task, args).apply_async(task_id=job_id, **options)

    def find(self, job_id: str) -> Any:
        """Return the job's dead letter, open or closed, or None."""
        return next((row for row in self.state.letters() if row.job_id.partition("#")[0] == job_id), None)

    def hurry(self, job_id: str) -> bool:
        """Return whether the job is dead. If not, end the backoff of unknown tasks, which no policy shortens."""
        if not (letter := self.find(job_id)):
            self.state.sql("UPDATE core.inbox SET available_at = now() WHERE task = 'job.added'")
        return letter is not None

    def follow(self, job_id: str, verb: str, *more: str, code: int = 0) -> Any:
        """Run the first such command that the job's dead letter suggests."""
        shown = self("dead-letters", "show", self.find(job_id).id).stdout
        command, *_ = re.findall(rf"harness (dead-letters {verb} .*)", shown)
        return self(*shlex.split(command), *more, code=code)

    def wait_for_effect(self, job_id: str) -> str:
        """Wait until the job has written once, and return the time limit under which it ran."""
        [(limit,)] = until(lambda: self.state.sql("SELECT note FROM ledger WHERE job_id = :id", id=job_id), 60)
        return limit

    def close(self) -> None:
        self.worker.end()
        self.harness.close()
        self.app.close()


Step = Callable[[Shop, str], None]


def send(task: str, *args: Any, **options: Any) -> Step:
    return lambda shop, job_id: shop.send(job_id, task, *args, **options)


def send_garbage(shop: Shop, job_id: str) -> None:
    encoding = {"content_type": "application/json", "content_encoding": "utf-8"}
    with shop.app.producer_or_acquire() as producer:
        producer.publish(b"{", routing_key="jobs", headers={"task": "job", "id": job_id}, **encoding)


def send_protocol_1(shop: Shop, job_id: str) -> None:
    with shop.app.producer_or_acquire() as producer:
        body = shop.app.amqp.as_task_v1(job_id, "job.slow", time_limit=1).body
        producer.publish(body, routing_key="jobs", serializer="json", compression="gzip")


def reuse_id(shop: Shop, job_id: str) -> None:
    shop.send(job_id, "job.typed", 1)
    shop.wait_for_effect(job_id)
    shop.send(job_id, "job.typed", 2)


def cancel(shop: Shop, job_id: str) -> None:
    with shop.harness.database.begin() as session:
        shop.harness.enqueue(session, shop.app.tasks["job"], job_id=job_id, delay=3600)
    shop("cancel", job_id, "--note", "a mistake")


def link_to_missing_queue(shop: Shop, job_id: str) -> None:
    shop.send(f"before {job_id}", "job", link=shop.app.tasks["job"].si().set(task_id=job_id, queue="new"))


def replay(*options: str) -> Step:
    def run(shop: Shop, job_id: str) -> None:
        assert "No worker is known" not in shop.follow(job_id, "replay", *options).stderr
        shop.wait_for_effect(job_id)

    return run


def discard(shop: Shop, job_id: str) -> None:
    before = shop.state.effects(job_id)
    shop.follow(job_id, "discard")
    assert (shop.find(job_id).status, shop.state.effects(job_id)) == ("discarded", before)


def resend_and_discard(shop: Shop, job_id: str) -> None:
    shop.send(f"new {job_id}", "job")
    shop.wait_for_effect(f"new {job_id}")
    discard(shop, job_id)


class Row(NamedTuple):
    """How a dead letter arises, the words of its advice, and what they tell the operator to do after the deploy."""

    reason: str
    fail: Step
    advice: str
    follow: Step = replay()


RAISE_LIMIT = "raise the time limit, deploy, and replay with --current-limits"
FIX_TASK = "Fix the cause and check what the task has already done, then replay"
LONG_AGO = {"harness_sent_at": "2001-01-01T00:00:00.000+00:00"}
TABLE = {
    "outage": Row("exhausted", send("job", "down"), "replay once it has recovered"),
    "slow": Row("timed_out", send("job.slow"), RAISE_LIMIT),
    "slow-protocol-1": Row("timed_out", send_protocol_1, RAISE_LIMIT),
    "killed": Row("crashed", send("job", "memory"), "Check the workers' memory, then replay"),
    "bug": Row("permanent", send("job", "bug"), "Fix the code or data named in the error, then replay"),
    "new-type": Row("invalid_payload", send("job.typed", "a"), "deploy code that accepts them, then replay"),
    "wrong-type": Row("invalid_payload", send("job.typed", []), "resend it with a new ID", resend_and_discard),
    "garbage": Row("undecodable", send_garbage, "resend it with a new ID, then discard", resend_and_discard),
    "new-task": Row("unknown_task", send("job.added"), "Deploy the code that has the task, then replay"),
    "misrouted": Row("unknown_task", send("job.added", queue="old"), "with --to-queue", replay("--to-queue", "new")),
    "early": Row("not_ready", send("job", "early"), "Replay once the precondition is met"),
    "not-charged": Row("outcome_unknown", send("job.external", "unanswered"), "no longer in flight, replay it"),
    "charged": Row("outcome_unknown", send("job.external", "unanswered"), "Discard it if the call succeeded", discard),
    "late": Row("too_old", send("job", headers=LONG_AGO), "replay it if not"),
    "reused": Row("conflict", reuse_id, "In that case, discard it", discard),
    "unwanted": Row("expired", send("job", headers={"expires": "2001-01-01T00:00:00"}), "Usually discard", discard),
    "wanted": Row("expired", send("job", headers={"expires": "2001-01-01T00:00:00"}), "it runs without the limit"),
    "cancelled": Row("revoked", cancel, "replay it if the job should run after all"),
    "callback": Row("broker", link_to_missing_queue, "Fix the queue or its limits, then replay"),
    "task-outage": Row("exhausted", send("task", "down"), FIX_TASK),
    "task-slow": Row("timed_out", send("task.slow"), "If you raise its time limit, replay with --current-limits"),
    "task-killed": Row("crashed", send("task", "memory"), FIX_TASK),
    "task-logged": Row("swallowed", send("task", "bug"), FIX_TASK),
}
#: What the bank answers to each attempt of a replayed job.
ANSWERS = {
    "recovers": ["down", "paid"],
    "fails": ["retry an error", "bug"],
    "early": ["early"],
    "later": ["later"],
    "retry": ["retry"],
}
#: The dead letters of the other tests.
OTHERS = {
    **{
        f"{how} {task}": send(task, "down", time_limit=77)
        for how in ("kept", "paced", "sent")
        for task in ("job", "task")
    },
    **{f"rerouted {task}": send(task, "down", queue="old") for task in ("job", "job.unique", "task")},
    **{f"bank {name}": send("job.bank", answers) for name, answers in ANSWERS.items()},
    "unread": send("job", "down", queue="old"),
    "resent": send("job", "bug"),
}
#: These fail last, so that a bulk replay reaches them last.
LAST = ("last recovers", "last fails", "last waits")


@pytest.fixture(scope="module", params=["redis", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq), "harness://"])
def shop(request: pytest.FixtureRequest, servers: Servers, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """The fixed release, with the dead letters of the broken one."""
    with ExitStack() as stack:
        database = servers.databases().make()
        stack.callback(servers.databases().drop, database)
        broker = request.param if request.param == "harness://" else getattr(servers, f"{request.param}_url")()
        if request.param == "rabbitmq":
            stack.callback(servers.close_rabbitmq_url, broker)
        state = stack.enter_context(closing(State(database)))

        def deploy(release: str) -> Shop:
            log = tmp_path_factory.mktemp(release) / "worker.log"
            worker = ShopWorker(broker, database, log, environment={"SHOP_RELEASE": release})
            app = deployed_app.create_app(broker, database, is_fixed=release == "fixed")
            deployed = stack.enter_context(closing(Shop(app, worker, state)))
            worker.start()
            return deployed

        broken = deploy("broken")
        failures = {name: row.fail for name, row in TABLE.items()} | OTHERS
        for steps in (failures, dict.fromkeys(LAST, send("job.bank", ["paid"]))):
            for job_id, fail in steps.items():
                fail(broken, job_id)
            for job_id in steps:
                until(lambda job_id=job_id: broken.hurry(job_id), 120, f"the dead letter of {job_id}")
        broken.worker.terminate()
        broken.worker.process.wait(120)
        fixed = deploy("fixed")
        until(lambda: state.sql("SELECT FROM core.workers WHERE service = 'shop' AND status -> 'queues' ? 'new'"), 60)
        yield fixed


def test_every_reason_has_a_row() -> None:
    assert {row.reason for row in TABLE.values()} == set(Reason) == set(ADVICE)


@pytest.mark.parametrize("job_id", TABLE)
def test_advice_has_its_promised_outcome(shop: Shop, job_id: str) -> None:
    row = TABLE[job_id]
    letter = shop.find(job_id)
    assert letter.reason == row.reason, letter.error_message
    assert row.advice in " ".join(shop("dead-letters", "show", letter.id).stdout.split())
    row.follow(shop, job_id)
    until(lambda: shop.find(job_id).resolved_at, 60)


@pytest.mark.parametrize("task", ["job", "task"])
def test_stored_limits_are_the_default(shop: Shop, task: str) -> None:
    shop.follow(f"kept {task}", "replay")
    assert shop.wait_for_effect(f"kept {task}") == "77"


@pytest.mark.parametrize("task", ["job", "task"])
def test_paced_replay_clears_limits(shop: Shop, task: str) -> None:
    shop.follow(f"paced {task}", "replay", "--current-limits", "--rate", "100")
    assert shop.wait_for_effect(f"paced {task}") == "None"


@pytest.mark.parametrize("task", ["job", "task"])
def test_replay_task_clears_limits(shop: Shop, task: str) -> None:
    shop.app.send_task("harness.replay", [shop.find(f"sent {task}").id], {"current_limits": True})
    assert shop.wait_for_effect(f"sent {task}") == "None"
    shop.worker.wait_for_log("A replay goes to the queue 'jobs'.")


def test_replay_task_warns_of_an_unread_queue(shop: Shop) -> None:
    shop.app.send_task("harness.replay", [shop.find("unread").id])
    shop.worker.wait_for_log("No worker is known to read the queue 'old'.")


@pytest.mark.parametrize("task", ["job", "job.unique"])
def test_replay_to_an_unread_queue_can_be_moved(shop: Shop, task: str) -> None:
    job_id = f"rerouted {task}"
    command = ("dead-letters", "replay", shop.find(job_id).id)
    assert "No worker is known to read the queue 'old'." in shop(*command).stderr
    if shop.app.conf.broker_url != "harness://":
        until(lambda: shop.state.inbox(job_id).leased_until, 60)
    for refused in ((), ("--to-queue", "old"), ("--to-queue", "new", "--to-task", "job.added")):
        assert "already being replayed" in shop(*command, *refused, code=1).stderr
    by_filter = ("dead-letters", "replay", "--job-id", job_id, "--to-queue", "new", "--yes")
    assert "add --status replayed" in shop(*by_filter, code=3).stderr
    assert shop(*by_filter, "--status", "replayed").stderr == "A replay goes to the queue 'new'.\n"
    shop.wait_for_effect(job_id)
    assert shop.find(job_id).resolved_at


def test_unread_queue_is_named_before_the_confirmation(shop: Shop) -> None:
    command = ("dead-letters", "replay", "--job-id", "rerouted task")
    assert re.search(
        "known to read the queue 'old'.*cannot be moved.*Nothing was done", shop(*command, code=1).stderr, re.S
    )
    shop(*command, "--to-queue", "new", "--yes")
    shop.wait_for_effect("rerouted task")


def test_resent_id_logs_the_command_that_runs_it(shop: Shop) -> None:
    shop.send("resent", "job", "bug")
    line = rf"'resent' did not run: dead letter {shop.find('resent').id} holds this ID.* harness (.*)\n"
    shop(*until(lambda: re.search(line, shop.worker.text()), 60)[1].split())
    shop.wait_for_effect("resent")


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "code", "state"), [("recovers", 0, "done"), ("fails", 4, "stopped")])
def test_stop_after_waits_for_a_retrying_job(shop: Shop, tmp_path: Path, answer: str, code: int, state: str) -> None:
    ids = [str(shop.find(f"{which} {answer}").id) for which in ("bank", "last")]
    output, errors = tmp_path / "output", tmp_path / "errors"
    words = ["-A", ShopWorker.app, "harness", "dead-letters", "replay", *ids, "--stop-after", "1", "--json"]
    command = Forked([*words, "--rate", "0.001"], ROOT, shop.worker.environment, output, errors)
    try:
        until(lambda: "Sending waits, because 1 replayed job is retrying after an error" in errors.read_text(), 60)
        shop.state.sql("UPDATE core.bulk_acts SET rate = NULL")  # from here on, only the retry holds the next one back
        has_stepped = "SELECT FROM core.bulk_acts WHERE state = 'running' AND paced_at <= now()"
        until(lambda: shop.state.sql(has_stepped), 60)
        assert shop.find(f"last {answer}").replays == 0
        shop("inbox", "now", f"bank {answer}")
        assert command.wait(60) == code
    finally:
        command.kill()
    result = json.loads(output.read_text())["bulk"]
    assert (result["state"], result["failed_again"], result["waiting"]) == (state, bool(code), bool(code))


def test_stop_after_ignores_jobs_that_asked_to_wait(shop: Shop) -> None:
    admin = Admin(shop.harness, Identity("operator", frozenset(Permission), None, HIGHEST))
    waiting = ["bank early", "bank later", "bank retry"]
    ids = tuple(shop.find(job_id).id for job_id in (*waiting, "last waits"))
    act_id = admin.bulk.start(BulkRequest("replay", rate=0.001, stop_after=1), Filter(ids=ids), expect=4)
    for left in (3, 2, 1, 0):
        shop.state.sql("UPDATE core.bulk_acts SET paced_at = now()")  # the rate allows one more
        assert admin.bulk.advance(act_id).waiting == left
        until(lambda: all(row.failures for row in map(shop.state.inbox, waiting) if row), 60)
