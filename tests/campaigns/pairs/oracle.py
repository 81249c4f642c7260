"""The documented promises, checked against what the driver saw. Imports nothing of the product.

Every bound on time is a lower one, so a slow machine cannot break it. Lateness is the driver's verdict.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import pairwise
from math import inf
from typing import Any

from tests.campaigns.pairs import case as numbers
from tests.campaigns.pairs.case import Case, Stack

Row = dict[str, Any]
#: Seconds by which clocks and rounding may differ.
SLACK = 0.02
#: The endings of a run that use no attempt. A job is interrupted if another takes its lock at a checkpoint.
_FREE = {"NotReady", "Interrupted"}
#: The outcomes of a job that was stopped while it waited.
_UNRUN = {"revoked", "expired"}
#: What the CLI and the HTTP API call each state of `status()`: see "Job states".
_NAMES = {"done": {"done"}, "failed": {"dead", "discarded"}, "cancelled": {"dead", "discarded", "cancelled"}}
_RESULTS = {"done": {"SUCCESS"}, "failed": {"FAILURE", "REVOKED"}, "cancelled": {"REVOKED", "FAILURE"}}


class History:
    """What happened to one case."""

    def __init__(self, case: Case, seen: Row) -> None:
        self.case, self.seen = case, seen
        self.sends: dict[str, Row] = {send["id"]: send for send in seen["sends"]}
        self.runs: list[Row] = sorted(seen["runs"], key=lambda run: run["start"])
        for run in self.runs:
            run["key"] = self.sends.get(run["id"], {}).get("key")
        self.jobs: dict[str, Row] = seen["jobs"]
        self.letters: dict[str, Row] = {letter["job_id"]: letter for letter in seen["letters"]}
        self.effects = Counter((effect["job_id"], effect["note"]) for effect in seen["effects"])
        self.notes = Counter(effect["note"] for effect in seen["effects"])

    def list_runs(self, **wanted: Any) -> list[Row]:
        return [run for run in self.runs if all(run.get(name) == value for name, value in wanted.items())]

    def find_act(self, what: str, job_id: str | None = None) -> Row | None:
        return next((act for act in self.seen["acts"] if (act["what"], act["id"]) == (what, job_id)), None)

    def find_survivor(self, job_id: str) -> str:
        return self.jobs.get(job_id, {}).get("merged_into") or job_id

    def find_answers(self, job_id: str) -> set[str | None]:
        """Return what `cancel()` answered for a job and for those that were merged into it."""
        cancels = [act for act in self.seen["acts"] if act["what"] == "cancel"]
        return {act["answer"] for act in cancels if self.find_survivor(act["id"]) == job_id}

    def find_outcome(self, job_id: str) -> str:
        """Return `done`, the reason of the dead letter, `skipped`, `dropped` or the state of an unfinished job."""
        letter = self.letters.get(self.find_survivor(job_id))
        if self.case.level == "tracked":
            returned = self.list_runs(id=job_id, how="returned")
            return letter["reason"] if letter and letter["is_open"] else "done" if returned else "unknown"
        state = self.jobs.get(job_id, {}).get("state", "unknown")
        if state not in ("failed", "cancelled"):
            return state
        if letter and (letter["is_open"] or letter["status"] == "discarded"):
            return letter["reason"]
        return "skipped" if state == "cancelled" and self.case.send != "expired" else "dropped"

    @property
    def own_ids(self) -> list[str]:
        """The jobs that were not merged into another."""
        return [job_id for job_id in self.sends if self.find_survivor(job_id) == job_id]


def expect(history: History, job_id: str) -> set[str]:
    """Return the outcomes that the documentation allows for a job."""
    case, event = history.case, history.case.event
    # Only an operator can replay an expired job: the sweep leaves it for review.
    if case.send == "expired" and (case.has("on_expired", "can_replay") or event != "replay"):
        return {"dropped" if case.has("on_expired") else "expired"}
    was_killed = bool(history.list_runs(id=job_id, how="killed"))
    if case.level == "tracked":
        return {"crashed" if was_killed else "exhausted" if event in ("permanent", "erase") else "done"}
    if case.has("effects") and (was_killed or event == "soft_timeout"):
        return {"outcome_unknown"}
    if event in ("error", "checkpoint", "exhausted", "outage"):
        is_in_doubt = case.has("unknown") or (case.has("effects") and not case.has("permanent"))
        finals = {"outcome_unknown"} if is_in_doubt else set()
        finals |= {"permanent"} if case.has("permanent", "retry") else set()
        if finals:
            return finals if history.list_runs(id=job_id, how="Down") else {"done"}
        # `check_lifetime` judges whether an outage may have exhausted it.
        return {"exhausted": {"exhausted"}, "outage": {"done", "exhausted"}}.get(event, {"done"})
    if event == "soft_timeout" and case.level == "non_atomic" and case.has("retry"):
        return {"timed_out"}
    if event.startswith("cancel"):
        is_certain = "cancelled" in history.find_answers(job_id) or event == "cancel_waiting"
        return {"revoked"} if is_certain else {"revoked", "done"}
    return {"permanent" if event in ("permanent", "erase") else "done"}


def check_outcomes(history: History) -> Iterator[str]:
    """Every send ends as documented, itself or through a newer job of its key."""
    case = history.case
    for job_id, send in history.sends.items():
        survivor, outcome = history.find_survivor(job_id), history.find_outcome(job_id)
        if outcome == "skipped" and case.has("unique/skip") and history.list_runs(key=send["key"]):
            continue
        if outcome not in (allowed := expect(history, survivor)):
            yield f"{job_id} is {outcome}, not {' or '.join(sorted(allowed))}: {history.letters.get(survivor)}"
        if survivor == job_id:
            continue
        other = history.sends.get(survivor, {})
        if not case.has("unique") or (other.get("key"), other.get("queue")) != (send["key"], send["queue"]):
            yield f"{job_id} was merged into {survivor}, which has another key or queue"
        elif outcome == "done" and history.list_runs(id=survivor)[-1]["start"] < send["at"]:
            yield f"{job_id} was merged into {survivor}, which had already started"
    yield from (f"{job_id} was never sent" for job_id in {run["id"] for run in history.runs} - history.sends.keys())
    if case.event == "cancel_running" and case.level == "atomic" and case.has("status") and not case.has("effects"):
        for act in history.seen["acts"]:
            if act["what"] == "cancel" and act["answer"] != "cancelled":
                yield f"cancelling {act['id']} answered {act['answer']}"


def check_effects(history: History) -> Iterator[str]:
    """A job that is done has written once. One that is not has written nothing, unless it commits for itself."""
    case = history.case
    yield from (
        f"{job_id} wrote {note!r} {count} times" for (job_id, note), count in history.effects.items() if count > 1
    )
    for job_id in history.sends:
        is_done = job_id in history.own_ids and history.find_outcome(job_id) == "done"
        written = history.effects[job_id, "effect"]
        if written != is_done and (is_done or case.level == "atomic"):
            yield f"{job_id} is {history.find_outcome(job_id)}, and has {written} effects"
        if is_done and case.event == "checkpoint" and not history.effects[job_id, "before checkpoint"]:
            yield f"{job_id} lost its writes before the checkpoint"
        if case.level == "atomic" and case.has("send_on_commit") and history.notes[f"sent by {job_id}"] != is_done:
            yield f"{job_id} is {history.find_outcome(job_id)}, and sent {history.notes[f'sent by {job_id}']} jobs"


def check_callbacks(history: History) -> Iterator[str]:
    """A chain continues once if its step succeeds, and a chord if no member has ever failed."""
    for note in {send["follower"] for send in history.sends.values()} - {None}:
        members = [job_id for job_id, send in history.sends.items() if send["follower"] == note]
        is_due = all(history.find_outcome(job_id) == "done" for job_id in members)
        if history.case.send == "chord_member" and history.letters.keys() & members:
            is_due = False
        if history.notes[note] != is_due:
            yield f"the job {note} ran {history.notes[note]} times"


def _count_overlap(runs: list[Row]) -> int:
    return max((sum(one["start"] <= run["start"] < one.get("end", inf) for one in runs) for run in runs), default=0)


def check_exclusion(history: History) -> Iterator[str]:
    """No key overlaps, no limit is exceeded, and an ordering key keeps its order."""
    case = history.case
    holds_lock = case.has("lock") and (case.event, case.level) != ("checkpoint", "atomic")
    for key in "ab":
        runs = history.list_runs(key=key)
        if (holds_lock or case.has("unique") or case.send == "ordered") and _count_overlap(runs) > 1:
            yield f"runs of key {key} overlap"
        if case.has("limits/rate", "limits/both") and runs:
            # A handler starts an unknown time after its start was granted, but not before the send.
            sent = min(send["at"] for send in history.sends.values())
            if any(run["start"] < sent + index * numbers.SPACING - SLACK for index, run in enumerate(runs)):
                yield f"key {key} started faster than its rate"
        if case.send == "ordered":
            yield from _check_order(history, runs)
    has_slots = case.has("limits/slots", "limits/prioritized", "limits/both")
    if has_slots and (most := _count_overlap(history.runs)) > numbers.SLOTS:
        yield f"{most} jobs ran in {numbers.SLOTS} slots"
    is_relayed = case.send in ("enqueue", "enqueue_two_queues", "ordered", "sending", "sql")
    if case.has("max_in_flight") and is_relayed and (most := _count_overlap(history.runs)) > numbers.IN_FLIGHT:
        yield f"{most} jobs were in flight"
    yield from (
        f"{job_id} overlaps itself" for job_id in history.sends if _count_overlap(history.list_runs(id=job_id)) > 1
    )


def _check_order(history: History, runs: list[Row]) -> Iterator[str]:
    for earlier, later in pairwise(runs):
        is_back = history.sends[later["id"]]["number"] < history.sends[earlier["id"]]["number"]
        if is_back and (history.case.has("on_dead") or not history.find_act("replay", later["id"])):
            yield f"{later['id']} ran after {earlier['id']}"
        discard = history.find_act("discard", earlier["id"])
        if discard and later["id"] != earlier["id"] and later["start"] < discard["at"]:
            yield f"{later['id']} ran while {earlier['id']} blocked its key"


def check_starts(history: History) -> Iterator[str]:
    """Nothing starts before its countdown, its debounce, its retry's delay or the end of its pause."""
    case, resume = history.case, history.find_act("resume")
    for job_id, send in history.sends.items():
        runs, due = history.list_runs(id=job_id), max(send["at"] + send["delay"], resume["at"] if resume else 0)
        if case.has("unique/debounce") and case.event != "outage":
            due = max(due, min(send["at"] + numbers.DEBOUNCE, history.seen["sends"][0]["at"] + numbers.MAX_WAIT))
        if runs and runs[0]["start"] < due - SLACK:
            yield f"{job_id} started {due - runs[0]['start']:.2f} s early"
        for failed, following in pairwise(runs):
            delays = {"RetryLater": numbers.RETRY_AFTER, "Retry": numbers.RETRY_AFTER}
            if not case.has("unique"):  # a send brings the retry of a unique job forward
                delays |= {"Down": case.backoff, "NotReady": case.backoff}
            is_counted = not case.has("together") or following["attempt"] > failed["attempt"]
            gap = following["start"] - failed.get("end", inf)
            if is_counted and gap < delays.get(failed.get("how", ""), -inf) - SLACK:
                yield f"{job_id} ran again {gap:.2f} s after {failed['how']}"


def check_lifetime(history: History) -> Iterator[str]:
    """A job lives as long as its backoff, however many others arrive."""
    case = history.case
    for job_id in history.own_ids:
        if case.level != "tracked" and history.find_outcome(job_id) == "exhausted":
            own = history.list_runs(id=job_id)
            related = history.list_runs(key=history.sends[job_id]["key"]) if case.has("unique") else own
            lived, promised = own[-1]["start"] - related[0]["start"], (case.attempts - 1) * case.backoff
            if lived < promised - SLACK:
                yield f"{job_id} was exhausted after {lived:.1f} s of {promised:.1f}"


def check_attempts(history: History) -> Iterator[str]:
    """The attempts counted equal the attempts made. Waits, restarts and other jobs use none."""
    case = history.case
    free = _FREE | ({"killed"} if case.level == "non_atomic" and not case.has("effects") else set())
    # A survivor inherits attempts, and a shared transaction calls handlers again without counting.
    is_exact = not case.has("unique", "together")
    if (case.send, case.event) == ("twice", "killed"):  # the copy may take the job over before the crash is recorded
        is_exact = False
    # A copy waits only two seconds for a failure to be recorded. It then takes over, and that attempt is not counted.
    uncounted = 1 if case.send == "twice" else 0
    for job_id, send in history.sends.items():
        runs, replay = history.list_runs(id=job_id), history.find_act("replay", job_id)
        related = history.list_runs(key=send["key"]) if case.has("unique") else runs

        def count_before(run: Row, related: list[Row] = related, replay: Row | None = replay) -> int:
            since = replay["at"] if replay and is_exact and run["start"] > replay["at"] else 0
            return sum(since < one["start"] < run["start"] and one.get("how") not in free for one in related)

        counts = [(f"its run {index}", run["attempt"], count_before(run) + 1) for index, run in enumerate(runs, 1)]
        letter, job = history.letters.get(job_id), history.jobs.get(job_id)
        if runs and job_id in history.own_ids:
            if letter and letter["is_open"] and letter["reason"] != "revoked":
                counts.append(("its dead letter", letter["attempts"], count_before(runs[-1]) + 1))
            if job and case.has("status") and job["state"] in ("done", "failed"):
                counts.append(("status()", job["attempts"], count_before(runs[-1]) + 1))
        if job and job["state"] != "done" and case.event != "cancel_running" and history.find_outcome(job_id) in _UNRUN:
            # A cancellation that reaches the job in a worker, or through one for its callbacks, ends an attempt.
            in_worker = case.has("status") or send["follower"] or history.find_answers(job_id) - {"cancelled"}
            most = len(related) + bool(case.event == "cancel_waiting" and in_worker)
            if job["attempts"] > most or (is_exact and job["attempts"] < len(runs) - 1):
                yield f"{job_id}: status() counts {job['attempts']} attempts after {len(runs)} runs"
        for where, counted, made in counts:
            if counted > made or (is_exact and counted < made - uncounted):
                yield f"{job_id}: {where} counts {counted} attempts, not {made}"
        for run in runs[:-1]:
            if run.get("how") in ("returned", "Permanent") and not replay and not case.has("together"):
                yield f"{job_id} ran again after it had ended with {run['how']}"
        is_exhausted = letter and letter["reason"] == "exhausted" and case.level != "tracked"
        if is_exact and is_exhausted and not case.attempts <= len(runs) <= case.attempts + uncounted:
            yield f"{job_id} was exhausted after {len(runs)} runs of {case.attempts}"


def check_surfaces(history: History) -> Iterator[str]:
    """The CLI, the HTTP API and the result backend agree with `status()`."""
    case = history.case
    for job_id, job in history.jobs.items():
        state = job["state"]
        names = _NAMES.get(state, set()) | ({state} if job["merged_into"] else set())
        for surface in {"cli", "api"} & job.keys():
            if job[surface] not in names:
                yield f"{job_id} is {state}, but {job[surface]} in the {surface}"
        if (result := history.seen["results"][job_id]) not in _RESULTS.get(state, {result}):
            yield f"{job_id} is {state}, but {result} in the result backend"
        if state == "done" and case.has("status") and job["result"] != case.name:
            yield f"{job_id} has the result {job['result']!r}"
        if state == "done" and history.letters.get(job_id, {}).get("is_open"):
            yield f"{job_id} is done, and has an open dead letter"
    if not case.has("unique", "together"):
        for run in history.runs:
            if (sent := history.sends.get(run["id"], {}).get("priority")) not in (None, run["priority"]):
                yield f"{run['id']} was sent with priority {sent}, and ran with {run['priority']}"


def check_erasure(history: History) -> Iterator[str]:
    yield from (f"its arguments remain in {table}" for table in history.seen["copies"])


CHECKS: dict[str, Callable[[History], Iterator[str]]] = {
    "outcome": check_outcomes,
    "effects": check_effects,
    "callbacks": check_callbacks,
    "overlap": check_exclusion,
    "early": check_starts,
    "died_early": check_lifetime,
    "attempts": check_attempts,
    "surfaces": check_surfaces,
    "erasure": check_erasure,
}
PROMISES = (*CHECKS, "late", "stuck", "error", "left", "alerts", "connections")


def count_allowed_connections(stack: Stack, cases: list[Case]) -> int:
    """Return the sum of the deployment guide's table, and the connections of the application's own pool."""
    main, relay, watch = 2, 2, 2
    if stack.pool in ("gevent", "threads"):
        jobs = 4 + numbers.APP_POOL + (stack.concurrency if stack.pool == "threads" else 0)
    else:
        has_own_engine = stack.adapter not in ("sessions", "django")
        defers = stack.adapter.startswith("psycopg") and any(case.has("defer_commits") for case in cases)
        jobs = stack.concurrency * (2 + has_own_engine + defers)
    return stack.workers * (main + relay + watch + jobs)


def judge(stack: Stack, cases: list[Case], seen: Row) -> Iterator[tuple[str, str]]:
    """Yield the promise and a description for each fault."""
    cases = [case for case in cases if case.name in seen["cases"]]
    if (held := len(seen["connections"])) > (allowed := count_allowed_connections(stack, cases)):
        yield "connections", f"the workers held {held} connections, of {allowed} allowed"
    if seen["is_stuck"]:
        unfinished = sum(bool(one["stalled"]) for one in seen["cases"].values())
        yield "stuck", f"no job finishes any more, with {unfinished} of {len(cases)} cases unfinished"
        return
    for case in cases:
        own = seen["cases"][case.name]
        if own["error"]:
            yield "error", f"{case}: {own['error']}"
        elif own["stalled"]:
            waits = {job_id: job["waiting_for"] for job_id, job in own["jobs"].items() if job["state"] == "waiting"}
            yield "late", f"{case}: waited in vain for {own['stalled']}: {waits}"
        else:
            history = History(case, own)
            for promise, check in CHECKS.items():
                if found := list(check(history)):
                    yield promise, f"{case}: {found[0]}" + (f" (and {len(found) - 1} more)" if found[1:] else "")
    yield from _judge_service(cases, seen)


def _judge_service(cases: list[Case], seen: Row) -> Iterator[tuple[str, str]]:
    named = {case.name: case for case in cases}
    judged = [own for own in seen["cases"].values() if not own["error"] and not own["stalled"]]
    if len(judged) == len(cases):
        yield from (("left", f"{named.get(row['job_id'].partition('-')[0], '')}: {row}") for row in seen["left"])
        yield from (("left", f"{count} messages in {queue}") for queue, count in seen["messages"].items() if count)
    yield from (("outcome", f"unexpected dead letter {one}") for one in seen["letters"] if one["task"] not in named)
    erased = [letter for own in seen["cases"].values() for letter in own.get("letters", ())]
    failing = {letter["task"] for letter in (*seen["letters"], *erased) if letter["reason"] != "revoked"}
    for alert in seen["alerts"]:
        if alert["subject"] == "stuck" and seen["lacked_queue"]:
            continue  # RabbitMQ has no second queue until the restart, which may take minutes on a busy machine
        if alert["subject"].startswith("silent:beat") and any(case.send == "beat" for case in cases):
            continue  # the driver's beat sends single entries and never ticks, so it is soon taken for hung
        if failing.isdisjoint(words := re.findall(r"\w+", alert["title"])):
            yield "alerts", f"{next((named[word] for word in words if word in named), '')}: {alert['title']}"
    counted = sum(one["value"] for one in seen["metrics"] if one["name"] == "harness_dead_letters")
    if counted != (actual := sum(letter["is_open"] for letter in seen["letters"])):
        yield "surfaces", f"the metrics count {counted:g} open dead letters, not {actual}"
