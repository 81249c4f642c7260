"""Rehearse a job: establish its result in two undisturbed runs, and then try to change it with each fault."""

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Self

from celery.canvas import Signature

from harness.core.lists import read_strings
from harness.core.text import pluralize
from harness.runtime import Runtime, has_harness
from harness.testing.rehearsal import remedies
from harness.testing.rehearsal.backlog import Unfinished
from harness.testing.rehearsal.faults import Faults
from harness.testing.rehearsal.journal import Called, Fetched, RunEnded
from harness.testing.rehearsal.report import (
    Rehearsal,
    RehearsalError,
    RehearsalFailed,
    Trial,
    Verdict,
    format_text,
    format_value,
)
from harness.testing.rehearsal.runs import NEED_TWO_PROCESSES, Raised, RehearsedRun, call
from harness.testing.rehearsal.sent import find_sent_jobs
from harness.testing.rehearsal.stage import Stage
from harness.testing.rehearsal.steps import FaultKind, PlannedFault, TaskForm
from harness.testing.rehearsal.watched import End
from harness.worker.reporting.runs import RunOutcome

#: A run that overtakes another may take this many times as long as an undisturbed one, and at least these seconds.
_OVERLAP_FACTOR = 3
_LEAST_OVERLAP = 2.0
#: The two duplicates, the lasting error and the kill after the handler are always tried.
_FEWEST_FAULTS = 4
#: Save the cursor and turn off wrapping. Then erase the rest of the line, and restore both.
_BEFORE = "\x1b7\x1b[?7l"
_AFTER = "\x1b[K\x1b[?7h\x1b8"


@dataclass(frozen=True)
class Script:
    """The arguments of `Worker.rehearse` that describe the test."""

    prepare: Callable[[], Any]
    observe: Callable[..., Any]
    accept: Sequence[Any]
    only: Sequence[str]
    max_faults: int
    overlap: bool | None

    @classmethod
    def build(
        cls, prepare: Any, observe: Any, accept: Any, only: str | Iterable[str], max_faults: int, overlap: bool | None
    ) -> Self:
        """Check the arguments. Raises RehearsalError."""
        if not callable(prepare) or isinstance(prepare, Signature) or not callable(observe):
            raise RehearsalError(
                "rehearse() takes two functions, because it calls them again for each fault: prepare, which returns a "
                "signature, and observe."
            )
        if isinstance(accept, str | bytes | Mapping) or not isinstance(accept, Iterable):
            raise RehearsalError(f"accept must be a list of values: accept=[{format_value(accept)}].")
        if not isinstance(max_faults, int) or max_faults < _FEWEST_FAULTS:
            raise RehearsalError(f"max_faults must be at least {_FEWEST_FAULTS}, got {max_faults!r}. Or use only=.")
        if overlap is not None and not isinstance(overlap, bool):
            raise RehearsalError(f"overlap must be True, False or None, got {format_value(overlap)}.")
        return cls(prepare, observe, [*accept], read_strings(only), max_faults, overlap)


class Rehearser:
    """Performs one rehearsal on a worker that has been started for it."""

    _expected: RehearsedRun
    _faults: Faults
    #: The observed value before an undisturbed run.
    _before: Any

    def __init__(self, stage: Stage, script: Script) -> None:
        self._stage = stage
        self._script = script
        self._task = ""
        self._overlap = _LEAST_OVERLAP
        #: Whether the task commits for itself, but has sent no statement that the worker can see.
        self._is_unseen = False

    def rehearse(self) -> Rehearsal:
        """Return the records. Raises RehearsalFailed or RehearsalError."""
        __tracebackhide__ = True
        if not self._stage.backlog.worker.is_prefork:
            raise RehearsalError(
                'A rehearsal kills pool processes, so it needs the prefork pool. Start the worker with options=["-P", '
                '"prefork"].'
            )
        try:
            faults, left_out = self._plan()
            trials = []
            for number, fault in enumerate(faults, 1):
                show_progress(f" rehearsing {self._task}, fault {number} of {len(faults)}: {fault.name}")
                trials.append(self._try(fault))
            self._stage.set_spare_process(False)
        finally:
            show_progress("")
        if self._is_unseen:
            ending = "not tried: the task sent no statement through Django or SQLAlchemy"
            trials.append(
                Trial(
                    "an error in a statement", FaultKind.error, Verdict.not_verified, None, None, False, ending, "", ""
                )
            )
        rehearsal = Rehearsal(self._task, self._expected.value, tuple(trials), tuple(left_out))
        verdicts = {trial.verdict for trial in trials}
        if rehearsal.failed:
            failed = RehearsalFailed(str(rehearsal))
            failed.rehearsal = rehearsal
            raise failed
        if Verdict.not_fired in verdicts:
            raise RehearsalError(f"The rehearsal could not try every fault.\n{rehearsal}")
        if Verdict.right not in verdicts:
            raise RehearsalError(f"The rehearsal could not verify any fault. Choose others in only=.\n{rehearsal}")
        return rehearsal

    def _prepare(self, fault: PlannedFault | None) -> RehearsedRun:
        stage = self._stage
        stage.set_spare_process(fault is not None and fault.kind in NEED_TWO_PROCESSES)
        signature = call(self._script.prepare)
        _check_signature(signature)
        self._check_task(signature.task)
        if not stage.wait(stage.is_quiet):
            tasks = ", ".join(sorted({each.task for each in stage.list_unfinished() if not each.excuse}))
            raise RehearsalError(f"prepare() has sent {tasks}, which did not end within {stage.seconds:g} s.")
        stage.backlog.forget()
        return RehearsedRun(stage, signature, self._script.observe, fault)

    def _check_task(self, task: str) -> None:
        self._task = self._task or task
        if task != self._task:
            raise RehearsalError(f"prepare() returned {self._task} and then {task}. Rehearse one task at a time.")
        if (form := self._stage.backlog.worker.forms.get(task)) is None:
            raise RehearsalError(f"The worker has no task {task!r}. Add its module to the app's imports or include.")
        if form is TaskForm.untracked:
            raise RehearsalError(
                f"{task} is neither a job nor tracked, so a fault would leave nothing to replay. Select it in "
                f'Harness(app, track=["{task}"]), or make it a job.'
            )

    # The undisturbed runs

    def _plan(self) -> tuple[list[PlannedFault], list[str]]:
        """Return the faults to try, and sentences that say what is left out."""
        show_progress(" rehearsing: two undisturbed runs")
        first = self._run_undisturbed()
        second = self._expected = self._run_undisturbed()
        if first.value != second.value:
            raise RehearsalError(
                f"Two undisturbed runs of {self._task} gave different values: {format_value(first.value)} and "
                f"{format_value(second.value)}. Have observe() return plain values that only depend on this run's "
                "data, without an ID, a timestamp or an ORM object. Have prepare() create fresh data each time."
            )
        # The first run also fills caches, so only a step that both have taken is sure to recur.
        first_steps, second_steps = first.job.history.steps, second.job.history.steps
        recurring = {step.position for step in first_steps} & {step.position for step in second_steps}
        steps = [step for step in second_steps if step.position in recurring]
        faults = self._faults = Faults(steps, second.job.form, overlap=self._may_overlap(second))
        sent = [*find_sent_jobs(first.others, second.others, self._stage.backlog.worker.forms)]
        for job in sent:
            faults.add_sent(job)
        if self._script.only:
            return [self._find(faults, name) for name in self._script.only], ["every fault that only= does not name"]
        chosen, left_out = faults.choose(self._script.max_faults)
        if irregular := len(first_steps) + len(second_steps) - 2 * len(recurring):
            left_out.append(
                f"{pluralize(irregular, 'step')} that only one of the undisturbed runs took, as to fill a cache"
            )
        self._is_unseen = not faults.has_statements and second.job.form is not TaskForm.one_transaction
        if not faults.has_statements and not self._is_unseen:
            left_out.append("errors in statements: the handler sent none through Django or SQLAlchemy")
        if faults.has_statements and not any(step.commits for step in second_steps):
            left_out.append("faults at commits: the handler made none through Django or SQLAlchemy, and hooks get none")
        left_out += [
            f"errors in statements of {job.label}: it sent none through Django or SQLAlchemy"
            for job in sent
            if all(step.position.place.is_commit for step in job.steps)
        ]
        left_out += self._list_untried(second, {job.task for job in sent})
        left_out += sorted(
            {f"waiting for {each.task}: {each.excuse or 'it is not ready'}" for each in second.job.postponed}
        )
        return chosen, left_out

    def _list_untried(self, run: RehearsedRun, tried: set[str]) -> Iterator[str]:
        """Yield a sentence for each task that has run to its end, but gets no faults."""
        called = {event.task for history in run.others for event in history.select(Called)}
        for task in sorted(called - tried - {each.task for each in run.job.postponed}):
            if self._stage.backlog.worker.forms[task] is TaskForm.untracked:
                yield f"faults in {task}: it is neither a job nor tracked"
            else:
                yield f"faults in {task}: it did not succeed in both undisturbed runs"

    def _may_overlap(self, run: RehearsedRun) -> bool:
        return self._is_sweep(run) if self._script.overlap is None else self._script.overlap

    def _is_sweep(self, run: RehearsedRun) -> bool:
        return self._task in self._stage.backlog.worker.periodic or not run.has_arguments

    @cached_property
    def _value_of_two_runs(self) -> Any:
        """The value that one signature leaves if it is sent again after its first job has ended."""
        run = self._prepare(None)
        run.perform_twice()
        if run.ends - {End.done, End.failed}:
            raise RehearsalError(
                f"{self._task} cannot run twice in a row: the first job {run.ending}. If it is never sent twice with "
                "the same arguments, pass overlap=False."
            )
        return run.value

    def _run_undisturbed(self) -> RehearsedRun:
        run = self._prepare(None)
        before = self._before = run.observe()
        began = time.monotonic()
        run.perform()
        # The slower run counts, because the first was on a cold process, as a second job will be.
        self._overlap = max(self._overlap, _OVERLAP_FACTOR * (time.monotonic() - began))
        if run.job.end is not End.done:
            fix = (
                "Pass a larger seconds= if it is slow" if run.job.end is End.stuck else "prepare() must commit its data"
            )
            raise RehearsalError(f"Without any fault, {self._task} {run.ending}. It has to succeed. {fix}.")
        if not run.job.history.count(Called):
            raise RehearsalError(
                f"The handler of {self._task} was not called. Have prepare() return a new job each time, with a "
                "fresh ID and unique key, and without an expiry. Check the Worker's database_url too."
            )
        if isinstance(run.value, Raised):
            raise run.value.error
        if before == run.value and run.value not in self._script.accept:
            _reject_failed_sent_job(run)
            unwaited = "".join(
                f" The rehearsal did not wait for {each.task}: {each.excuse}." for each in run.job.postponed[:1]
            )
            raise RehearsalError(
                f"{self._task} did not change the observed value, which is {format_value(before)}, so a lost run would "
                "go unnoticed. Have prepare() commit fresh data, and observe() read what the job writes, in a new "
                f"transaction. If the job should change nothing, pass accept=[{format_value(before)}].{unwaited}"
            )
        return run

    def _find(self, faults: Faults, name: str) -> PlannedFault:
        if (fault := faults.find(name)) is None:
            names = "".join(f"\n  {each.name}" for each in faults.choose(self._script.max_faults)[0])
            raise RehearsalError(f"{self._task} has no fault {name!r}. Its line may have moved. Choose from:{names}")
        return fault

    # The faults

    def _try(self, fault: PlannedFault) -> Trial:
        run = self._prepare(fault)
        run.perform(self._overlap)
        is_two_runs = run.second is not None and bool(run.second.history.count(Called))  # unique= may skip the second
        expected = self._value_of_two_runs if is_two_runs else self._expected.value
        verdict = self._judge(run, expected)
        remedy = {Verdict.not_fired: remedies.NOT_FIRED, Verdict.stuck: remedies.STUCK}.get(verdict, "")
        ending = run.ending
        if verdict is Verdict.wrong:
            remedy = remedies.suggest(fault, run, self._build_baseline(fault, expected))
            if expected != self._expected.value:
                ending += f". Two runs in a row leave {format_value(expected)}"
        if verdict is not Verdict.right and (waiting := self._list_new_work(run)):
            ending += f". It has sent {waiting[0].task}, which still waits: {waiting[0].excuse or 'it is not ready'}"
        return Trial(
            fault=fault.name,
            kind=fault.kind,
            verdict=verdict,
            value=run.value,
            value_before_replay=run.value_before_replay,
            was_replayed=run.struck.was_replayed,
            ending=ending,
            remedy=remedy,
            job_id=run.struck.job_id,
        )

    def _build_baseline(self, fault: PlannedFault, expected: Any) -> remedies.Baseline:
        usual = self._expected
        if (sent := self._faults.get_sent(fault)) is not None:
            return remedies.Baseline(sent.history, usual.sent, self._before, usual.value, expected, is_sweep=False)
        is_sweep = self._is_sweep(usual) or bool(self._script.overlap)
        return remedies.Baseline(usual.job.history, usual.sent, self._before, usual.value, expected, is_sweep=is_sweep)

    def _judge(self, run: RehearsedRun, expected: Any) -> Verdict:
        if not run.has_fired:
            return Verdict.not_fired
        if End.stuck in run.ends:
            return Verdict.stuck
        if run.ends & {End.outcome_unknown, End.not_ready}:
            return Verdict.not_verified
        if not isinstance(run.value, Raised) and run.value in (expected, *self._script.accept):
            return Verdict.right
        is_not_ready = run.struck.end is End.done and any(not each.excuse for each in self._list_new_work(run))
        return Verdict.not_verified if is_not_ready else Verdict.wrong

    def _list_new_work(self, run: RehearsedRun) -> list[Unfinished]:
        """Return the work that still waits after this run, but not after an undisturbed one."""
        usual = {each.task for each in self._expected.job.postponed}
        return [each for each in run.struck.postponed if each.task not in usual]


def _check_signature(signature: Any) -> None:
    """Raise RehearsalError unless the result of `prepare` can be sent to a worker."""
    if not isinstance(signature, Signature):
        raise RehearsalError(
            f"prepare() must return a signature, such as charge.s(customer_id, 500), got {format_value(signature)}. "
            "It must not send the job."
        )
    if signature.subtask_type:
        raise RehearsalError(f"prepare() returned a {signature.subtask_type}. Rehearse each of its tasks on its own.")
    if signature.app.conf.task_always_eager:
        raise RehearsalError("With task_always_eager, the job would not reach the worker. Turn it off for this test.")
    if has_harness(signature.app) and Runtime.of(signature.app).database.test_connection is not None:
        raise RehearsalError("Jobs() intercepts the job before it reaches the worker. Rehearse outside that block.")


def _reject_failed_sent_job(run: RehearsedRun) -> None:
    """Raise RehearsalError if a job that an undisturbed run has sent has failed."""
    for history in run.others:
        ends = history.select(RunEnded)
        if ends and ends[-1].outcome is RunOutcome.failed:
            task = history.select(Fetched)[0].task
            raise RehearsalError(
                f"Without any fault, {run.job.task} has sent {task}, which failed: {format_text(ends[-1].error)}"
            )


def reject_test_transaction() -> None:
    """Raise RehearsalError inside Django's `TestCase`, or any other `atomic()` block."""
    if (db := sys.modules.get("django.db")) is None or not sys.modules["django.conf"].settings.configured:
        return
    if any(connection.in_atomic_block for connection in db.connections.all(initialized_only=True)):
        raise RehearsalError(
            "This test runs inside a transaction, as Django's TestCase does, so the worker cannot see its data. Use "
            "TransactionTestCase, or @pytest.mark.django_db(transaction=True) without the fixture db."
        )


def show_progress(text: str) -> None:
    """Write `text` after the cursor, without moving that. An empty text erases the last one."""
    if os.environ.get("TERM", "dumb") == "dumb":
        return
    with suppress(OSError), open("/dev/tty", "wb", buffering=0) as terminal:
        if os.tcgetpgrp(terminal.fileno()) == os.getpgrp():  # a background job must not draw
            terminal.write(f"{_BEFORE}{text}{_AFTER}".encode(errors="replace"))
