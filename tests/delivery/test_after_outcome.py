"""Nothing that fails after a job's commit changes its outcome."""

from harness.db.errors import DatabaseUnavailable
from harness.delivery.context import HandlerCall
from harness.delivery.executor import Executor
from harness.delivery.steps import OptionStep
from harness.outcomes.outcome import Completed, Duplicate
from tests.delivery.running import never, write


class FailingStep(OptionStep):
    def after_outcome(self, context, outcome):
        raise DatabaseUnavailable("down")


def test_failing_step_does_not_keep_the_lock(runner, place, caplog):
    assert runner.run(steps=(FailingStep(),), lock=lambda args, kwargs: "account") == Completed()
    assert place.run("SELECT FROM core.holders") == []
    assert "FailingStep failed after the outcome of job j" in caplog.text


def test_job_is_done_although_the_result_after_its_commit_cannot_be_stored(runner, place, caplog):
    def handler(args, kwargs, session, job):
        write(session)
        job.commit()
        return "late"

    place.run("ALTER TABLE core.processed_jobs ADD CHECK (result <> 'late')")
    call = HandlerCall((), {}, handler, keep=lambda result: str(result).encode())
    assert Executor(runner.build_context(), call).run() == Completed("late")
    assert (type(runner.run(never)), runner.read_notes()) == (Duplicate, ["ran"])
    assert "Could not store the result of job j" in caplog.text
