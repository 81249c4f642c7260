"""The sender's and the operator's part of one case, as a generator that yields whenever it has to wait."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from tests.campaigns.pairs import journal, surfaces
from tests.campaigns.pairs.app import harness
from tests.campaigns.pairs.case import BULK, IN_FLIGHT, URGENT, Case
from tests.campaigns.pairs.sends import Send, Sender

if TYPE_CHECKING:
    from tests.campaigns.pairs.driver import View

#: Seconds within which workers apply a pause.
PAUSE_DELAY = 5.0
Steps = Iterator[None]


class Stalled(Exception):
    """The worker had nothing else to do, and still did not do what the script waited for."""


class Script:
    def __init__(self, case: Case, view: View) -> None:
        self.case, self.view, self.sender = case, view, Sender(case)
        self.sends = self.sender.sends
        #: Whether it can do nothing more before the restart.
        self.awaits_restart = False
        self.seen: dict[str, Any] = {"acts": [], "stalled": None, "error": None, "copies": [], "jobs": {}}
        self._handled: set[str] = set()

    def play(self) -> Steps:
        try:
            try:
                yield from self._send()
                yield from self._finish()
            except Stalled as error:
                self.seen["stalled"] = str(error)
            self._observe()
            if self.case.event == "erase" and not self.seen["stalled"]:
                yield from self._erase()
        except Exception as error:
            self.seen["error"] = repr(error)
            self.view.log_error()
        self.seen["sends"] = [asdict(send) for send in self.sends]

    def _send(self) -> Steps:
        case = self.case
        if case.event == "restart":
            yield from self._await("restarting")
        if case.event == "pause":
            surfaces.command("pause", f"job:{case.name}", "--reason", "pairs")
            yield from self._sleep(PAUSE_DELAY)
            yield from self._let_probes_pass()
        self.sender.send(case.burst)
        yield
        if case.event == "pause":
            yield from self._sleep(1)
            yield from self._let_probes_pass()
            self._note("paused", self.sends[0].id, status=self.view.states.get(self.sends[0].id))
            self._note("resume")
            surfaces.command("resume", f"job:{case.name}")
        if case.event == "outage":
            yield from self._send_during_outage()

    def _send_during_outage(self) -> Steps:
        yield from self._until(self._list_ended, "its first run")
        for _ in range(4):
            ended, deadline = len(self._list_ended()), time.monotonic() + 1
            self.sender.send(1)
            while len(self._list_ended()) == ended and time.monotonic() < deadline:
                yield
        journal.set_flag(f"up-{self.case.name}")

    def _finish(self) -> Steps:
        urgent = [send for send in self.sends if send.queue == URGENT]
        if self.case.event != "restart":
            what = "the jobs of a queue with idle workers"
            yield from self._until(lambda: self._tend(urgent) or self._is_capped_by_bulk(), what)
        if self.case.event == "restart" or urgent != self.sends:
            yield from self._await("restarted")
            yield from self._until(lambda: self._tend(self.sends), "its jobs, after the restart")

    def _is_capped_by_bulk(self) -> bool:
        """Return whether the queue without workers holds all that `max_in_flight` allows, which is a limit per task."""
        if not (self.case.has("max_in_flight") and self.case.send == "enqueue_two_queues"):
            return False
        query = "SELECT id FROM core.inbox WHERE task = :task AND queue = :queue AND leased_until > now()"
        return len(surfaces.sql(f"{query} AND relay_error IS NULL", task=self.case.name, queue=BULK)) >= IN_FLIGHT

    def _tend(self, sends: list[Send]) -> bool:
        """Do what the operator has to do now, and return whether these jobs have ended for good."""
        acts = len(self.seen["acts"])
        for letter in self.view.letters[self.case.name]:
            if letter["status"] == "pending_review":
                self._review(letter)
        running = {run["id"] for run in self.view.runs[self.case.name] if "end" not in run}
        for send in self.sends:
            state = self.view.states.get(send.id)
            if self.case.event == "cancel_running" and send.id in running and send.id not in self._handled:
                self._cancel(send.id)
                journal.set_flag(f"cancelled-{send.id}")
            elif self.case.event == "cancel_waiting" and state == "waiting" and self._may_cancel(send):
                self._cancel(send.id)
        return acts == len(self.seen["acts"]) and all(map(self._has_ended, sends))

    def _may_cancel(self, send: Send) -> bool:
        """Let one job run first, so that the others wait for different things."""
        return send.id not in self._handled and bool(self._list_ended())

    def _cancel(self, job_id: str) -> None:
        self._handled.add(job_id)
        self._note("cancel", job_id, answer=harness.cancel(job_id))

    def _review(self, letter: dict[str, Any]) -> None:
        job_id = letter["job_id"]
        if job_id in self._handled and self.case.event == "replay":
            return
        if self.case.event == "replay":
            self._handled.add(job_id)
            self._note("replay", job_id)
            for send in self.sends:
                if send.id == job_id:
                    journal.set_flag(f"fixed-{self.case.note(send.number)}")
            by_hand = ("dead-letters", "replay", str(letter["id"]), "--no-effect", "--note", "checked")
            surfaces.command(*(("replay-sweep",) if self.case.has("can_replay") else by_hand))
        elif self.case.has("on_dead") and self.case.send == "ordered" and letter["reason"] != "revoked":
            self._note("discard", job_id)
            surfaces.command("dead-letters", "discard", str(letter["id"]), "--note", "pairs")

    def _has_ended(self, send: Send) -> bool:
        if self.case.level != "tracked":
            status = self.view.statuses.get(send.id)
            if status and (status.merged_into or send.id) in self._handled and status.state == "cancelled":
                return status.dead_letter_id is not None or self.case.has("unique/skip")  # its worker writes that
            return bool(status and status.is_finished)
        letters = [one for one in self.view.letters[self.case.name] if one["job_id"] == send.id and one["is_open"]]
        if letters:  # the relay closes one after it has published the replay, which may have finished by then
            return any(one["status"] == "pending_review" for one in letters)
        return any(run["id"] == send.id and run["how"] == "returned" for run in self._list_ended())

    def _observe(self) -> None:
        self.seen["letters"] = self.view.letters[self.case.name]
        if self.case.level == "tracked":
            return
        fields = ("state", "attempts", "merged_into", "waiting_for", "result")
        for job_id, status in harness.status_many([send.id for send in self.sends]).items():
            self.seen["jobs"][job_id] = {name: getattr(status, name) for name in fields}
        if self.seen["jobs"] and not self.seen["stalled"]:  # the other surfaces are slow: ask about the oddest job
            job_id, job = max(self.seen["jobs"].items(), key=lambda item: bool(item[1]["merged_into"]))
            job |= surfaces.describe(job_id)

    def _erase(self) -> Steps:
        """Erase the first job and the last, and again if the command says that one is still running."""
        for send in self.sends[:: len(self.sends) - 1 or 1]:
            arguments = ("erase", "--job-id", send.id, "--reason", "pairs", "--unfinished", "--yes")
            for _ in range(10):
                if "Erase again" not in surfaces.command(*arguments, codes=(0, 4)):
                    break
                yield from self._let_probes_pass()
            self.seen["copies"] += surfaces.find_copies(self.case.note(send.number))

    def _list_ended(self) -> list[dict[str, Any]]:
        return [run for run in self.view.runs[self.case.name] if "end" in run]

    def _note(self, what: str, job_id: str | None = None, **details: Any) -> None:
        self.seen["acts"].append({"what": what, "id": job_id, "at": time.time(), **details})

    def _until(self, condition: Callable[[], Any], what: str) -> Steps:
        while not condition():
            if self.view.is_stalled:
                raise Stalled(what)
            yield

    def _sleep(self, seconds: float) -> Steps:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            yield

    def _let_probes_pass(self) -> Steps:
        """Wait for two jobs to pass through the relay and the worker, however slow the machine is."""
        target = self.view.ask_for_probes(2)
        yield from self._until(lambda: self.view.probes >= target, "other jobs")

    def _await(self, phase: str) -> Steps:
        self.awaits_restart = True
        while phase not in self.view.phases:
            if self.view.is_stuck:
                raise Stalled("other jobs")
            yield
        self.awaits_restart = False
