"""A job resumes from its last checkpoint, whatever comes between two of its transactions."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from sqlalchemy import text

from harness import UsageError
from harness.delivery.context import HandlerCall
from harness.delivery.executor import Executor
from harness.failures.failure import Failure, Kind
from harness.outcomes.outcome import Completed, Dead, Deferred
from harness.store.fence import FenceState
from harness.store.running.checkpoints import Checkpoint
from tests.delivery.checkpointing import in_three_steps, run_until_killed
from tests.delivery.running import DELIVERY, never, write
from tests.rigs.dead_letters import arrival


def test_run_that_finds_its_fence_busy_after_a_checkpoint_resumes_later(runner, place):
    runner.shorten_waits()
    with place.database.begin() as other:
        runner.at("checkpoint committed", lambda: place.store.fence.get(other, DELIVERY.key, lock=True))
        outcome = runner.run(in_three_steps)
    assert (outcome.failure.error_type, outcome.spends_attempt, runner.read_notes()) == ("Busy", False, ["0"])
    assert runner.run(in_three_steps, runner.relay()) == Completed()
    assert runner.read_notes() == ["0", "1", "2"]


def test_run_that_loses_its_connection_after_a_checkpoint_resumes(runner, place):
    def handler(session, job):
        if job.state is None:
            pid = session.scalar(text("SELECT pg_backend_pid()"))
            runner.at("checkpoint committed", lambda: place.run("SELECT pg_terminate_backend(:pid, 60000)", pid=pid))
        in_three_steps(session, job)

    outcome = runner.run(handler)
    assert (type(outcome), outcome.spends_attempt) == (Deferred, False)
    assert runner.run(handler, runner.relay()) == Completed()
    assert runner.read_notes() == ["0", "1", "2"]


def test_crash_after_a_checkpoint_consumes_an_attempt_and_keeps_the_checkpoint(runner):
    run_until_killed(runner)
    outcome = Executor(runner.build_context(), Failure(Kind.crashed, "WorkerLost", "killed")).run()
    assert (type(outcome), outcome.spends_attempt) == (Deferred, True)
    assert runner.run(in_three_steps, runner.relay()) == Completed(attempt=2)
    assert runner.read_notes() == ["0", "1", "2"]


@pytest.mark.usefixtures("servers")
@pytest.mark.parametrize("rig", ["runner", "restricted_runner"])
def test_checkpoint_follows_a_renamed_job(request, rig):
    runner = request.getfixturevalue(rig)
    run_until_killed(runner)
    context = runner.build_context(runner.relay())
    context.spec = replace(context.spec, consumer="billing/renamed")
    assert Executor(context, HandlerCall((), {}, never)).run().failure.error_type == "Rekeyed"
    assert runner.run(in_three_steps, runner.relay()) == Completed()
    assert runner.read_notes() == ["0", "1", "2"]
    assert runner.place.state("j", "renamed") is FenceState.DONE


def test_checkpoint_follows_a_job_to_another_service(runner, place):
    run_until_killed(runner, replace(DELIVERY, arrival=arrival("j", service="web")))
    assert runner.run(in_three_steps, replace(runner.relay("web"), arrival=arrival("j"))) == Completed()
    assert runner.read_notes() == ["0", "1", "2"]
    assert place.run("SELECT FROM core.inbox") == []


def test_tenant_hook_applies_to_every_transaction_of_a_job(runner):
    seen = []

    def set_tenant(session, tenant):
        session.execute(text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": tenant})

    def handler(session, job):
        for end in (lambda: job.checkpoint(1), job.commit):
            end()
            seen.append(session.scalar(text("SELECT current_setting('app.tenant', true)")))

    delivery = replace(DELIVERY, arrival=arrival("j", tenant="acme"))
    assert runner.run(handler, delivery, on_begin=set_tenant) == Completed()
    assert seen == ["acme", "acme"]


def test_second_commit_has_no_effect(runner):
    def handler(session, job):
        write(session)
        job.commit()
        job.commit()
        return "finished"

    assert runner.run(handler) == Completed("finished")
    assert runner.read_notes() == ["ran"]


def test_checkpoint_after_commit_does_not_reopen_the_job(runner, place):
    def handler(session, job):
        job.commit()
        job.checkpoint(1)

    assert runner.run(handler) == Completed()
    assert (place.state("j"), place.waiting("j")) == (FenceState.DONE, None)
    assert "job.checkpoint() cannot follow job.commit()" in place.one("SELECT error_message FROM core.dead_letters")


def test_commit_from_another_thread_is_rejected(runner):
    def handler(session, job):
        write(session)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(job.commit).result()

    outcome = runner.run(handler)
    assert (type(outcome), runner.read_notes()) == (Dead, [])
    assert "job.commit() must be called from the job's own handler and thread" in outcome.failure.message


def test_nested_state_survives_encoding():
    state = {"pages": [{"next": "a"}, None], "done": {"count": 2}}
    assert Checkpoint.decode(Checkpoint(1, state).encode()) == Checkpoint(1, state)


@pytest.mark.parametrize("state", [{1: "a"}, {"seen": {1: "a"}}, [{"seen": ({None: "a"},)}]])
def test_state_with_a_key_that_json_would_change_is_rejected(state):
    with pytest.raises(UsageError, match="Dictionary keys must be strings"):
        Checkpoint(1, state).encode()
