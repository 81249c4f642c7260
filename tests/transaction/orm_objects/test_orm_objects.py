"""What becomes of the ORM objects that a job returns, or leaves in a session of another engine, on a real worker."""

from contextlib import closing
from json import loads

import pytest
from celery import Celery

from tests.rigs.workers import ForkedWorker, State, until

pytestmark = pytest.mark.slow
SCHEMA = """
CREATE TABLE item (id int PRIMARY KEY, name text);
INSERT INTO item VALUES (1, 'a'), (2, 'b'), (3, 'c'), (4, 'd')
"""
ITEMS = [{"id": 1, "name": "a"}, {"id": 2, "name": "b"}]


class Shop(ForkedWorker):
    app = "tests.transaction.orm_objects.app"

    def run(self, task):
        """Run a job to its end, and return its ID."""
        job_id = self.client.send_task(task).id
        until(lambda: self.state.settled(job_id))
        return job_id

    def call(self, task, **options):
        return self.get_result(self.client.send_task(task, **options).id)

    def get_result(self, task_id):
        """Return a result from its stored JSON, whichever serializer has written that."""
        stored = until(lambda: self.client.backend.get(self.client.backend.get_key_for_task(task_id)))
        meta = loads(stored)
        assert meta["status"] == "SUCCESS", meta
        return meta["result"]

    def notes(self, *ids):
        return [
            row.note
            for row in self.state.sql("SELECT note FROM ledger WHERE job_id = ANY(:ids) ORDER BY id", ids=[*ids])
        ]


@pytest.fixture(scope="module", params=["psycopg2-json", "asyncpg-pydantic"])
def shop(request, servers, tmp_path_factory):
    driver, serializer = request.param.split("-")
    database, broker = servers.databases().make(), servers.redis_url()
    log = tmp_path_factory.mktemp("orm_objects") / "worker.log"
    made = Shop(broker, database, log, concurrency=1, environment={"DRIVER": driver, "SERIALIZER": serializer})
    made.options = ["-I", "tests.rigs.apps.patient_bundles"]
    made.is_async = driver == "asyncpg"
    with (
        closing(State(database)) as made.state,
        Celery(broker=broker, backend=broker, set_as_current=False) as made.client,
    ):
        made.client.conf.task_default_queue = "jobs"
        made.state.sql(SCHEMA)
        yield made.start()
        made.end()
    servers.databases().drop(database)


@pytest.mark.parametrize(
    ("task", "expected"),
    [
        ("in_list", ITEMS),
        ("in_dictionary", {"first": ITEMS[0]}),
        ("in_model", {"items": ITEMS}),
        ("in_dataclass", {"item": ITEMS[0]}),
        ("added", {"id": 10, "name": "new"}),
        ("changed", {"id": 3, "name": "changed"}),
        ("stamped", {"id": 4, "name": "stamped"}),
        ("external", ITEMS),
        ("dumped_by_decorator", ITEMS),
        ("committed_early", ITEMS),
    ],
)
def test_returned_rows_stay_loaded(shop, task, expected):
    assert shop.call(task) == expected


def test_decorator_of_a_synchronous_job_still_reloads_a_returned_object(shop):
    assert shop.call("read_by_decorator") == ("old" if shop.is_async else "new")


def test_callback_gets_the_returned_rows(shop):
    shop.call("in_list", link=shop.client.signature("echo", task_id="echo", serializer=shop.environment["SERIALIZER"]))
    assert shop.get_result("echo") == ITEMS


def test_hook_gets_the_returned_object_loaded(shop):
    job_id = shop.run("hooked")
    until(lambda: shop.notes(job_id) == ["a", "hook saw a"])


def test_jobs_that_share_a_transaction_return_their_rows(shop):
    def have_shared():
        ids = [shop.client.send_task("shared").id for _ in range(20)]
        assert [*map(shop.get_result, ids)] == [ITEMS] * 20
        return len(set(shop.notes(*ids))) < 20

    until(have_shared, 60)


@pytest.mark.parametrize("before", ["does_nothing", "reads_elsewhere", "fails_elsewhere"])
@pytest.mark.parametrize("task", ["adds_elsewhere", "changes_elsewhere", "flushes_elsewhere"])
def test_each_job_that_leaves_changes_in_another_session_is_rejected(shop, before, task):
    first = shop.run(before)
    ids = [shop.run(task) for _ in range(5)]
    shop.call("commits_elsewhere")
    assert [shop.state.fence(each) for each in ids] == ["dead"] * 5
    assert {shop.state.letter(each).error_type for each in ids} == {"harness.core.errors.TransactionRefused"}
    assert shop.notes(first, *ids) == []
    assert shop.state.sql("SELECT name FROM item WHERE id = 1") == [("a",)]


def test_job_is_not_blamed_for_the_session_of_a_failed_one(shop):
    failed = shop.run("fails_elsewhere")
    assert shop.state.letter(shop.run("does_nothing")) is None
    shop.call("commits_elsewhere")
    assert shop.notes(failed) == []


def test_plain_task_keeps_what_it_has_added_to_the_session_of_a_failed_job(shop):
    failed = shop.run("fails_elsewhere")
    shop.call("adds_plainly", args=[failed])
    shop.run("does_nothing")
    shop.call("commits_elsewhere")
    assert shop.notes(failed) == ["plain"]


def test_hook_may_commit_what_a_failed_job_has_left_in_another_session(shop):
    job_id = shop.run("records_failure_elsewhere")
    until(lambda: shop.notes(job_id) == ["failed"])


def test_job_may_not_add_to_a_session_that_a_plain_task_has_opened(shop):
    shop.call("opens_elsewhere")
    job_id = shop.run("adds_elsewhere")
    shop.call("commits_elsewhere")
    assert "began before the job" in shop.state.letter(job_id).error_message
    assert shop.notes(job_id) == []


def test_callback_follows_a_job_that_has_committed_early(shop):
    link = shop.client.signature("in_list", immutable=True)
    following = link.freeze().id
    assert shop.call("committed_early", link=link) == shop.get_result(following) == ITEMS
