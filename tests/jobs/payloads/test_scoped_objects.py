"""An ORM object that kombu decodes through the job's own scoped session stays in that session."""

import pytest

from tests.jobs.payloads.scoped_jobs import define
from tests.rigs.apps.shop import run


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    with run(define, servers, tmp_path_factory.mktemp("scoped_objects")) as shop:
        yield shop


def finish(shop, task, *, deadlock=False):
    insert = "INSERT INTO ledger (job_id, note) VALUES (:name, 'new') RETURNING id"
    [(key,)] = shop.state.sql(insert, name=(name := f"{task} {deadlock}"))
    job_id = shop.harness.app.send_task(task, [{"__type__": "entry", "__value__": key}, deadlock]).id
    assert shop.wait_for_outcomes(job_id, 1 + deadlock)[-1] == "completed"
    return shop.notes(name)


def test_handler_saves_the_object_that_its_hook_has_committed(shop):
    assert finish(shop, "finish") == ["running, done"]


def test_rerun_can_add_the_object_that_its_hook_has_detached(shop):
    assert finish(shop, "attach", deadlock=True) == ["done"]


def test_rerun_saves_the_object_that_its_hook_has_committed(shop):
    assert finish(shop, "finish", deadlock=True) == ["running, done"]


def test_change_to_the_object_that_the_decoder_has_loaded_is_refused(shop):
    [(key,)] = shop.state.sql("INSERT INTO ledger (job_id, note) VALUES ('decoded', 'new') RETURNING id")
    job_id = shop.harness.app.send_task("finish_unstarted", [{"__type__": "entry", "__value__": key}, False]).id
    assert shop.wait_for_outcomes(job_id, 1) == ["dead"]
    assert ("merge()" in shop.state.letter(job_id).error_message, shop.notes("decoded")) == (True, ["new"])
