"""The clearance that somebody needs to see a job, from the live level of the data that it is about.

The project's function `levels` knows the level of each object now, and the message may carry the level that it had when
it was sent. The higher one counts. What has no known level needs the highest clearance: no error may publish anything.
"""

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy.orm import Session

from harness.admin.identity import HIGHEST
from harness.db.session import WorkSession, guarded
from harness.runtime import Runtime

log = logging.getLogger("harness")


@dataclass(frozen=True, slots=True)
class JobData:
    """What `levels` is told of a dead letter, or of a job in the inbox.

    `id`: the key of its level in what `levels` returns. `arguments`: by their names.
    """

    id: int
    task: str
    job_id: str
    tenant: str | None
    arguments: Mapping[str, Any]
    headers: Mapping[str, Any]


class Clearance:
    """Finds the levels of jobs, as the settings `levels` and `level_argument` say."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        self.live, self.embedded = harness.settings.levels, harness.settings.level_argument
        #: Without either setting, everybody may see every job.
        self.is_on = self.live is not None or self.embedded is not None

    def data(
        self, number: int, task: str, job_id: str, tenant: str | None, view: Any, headers: Mapping[str, Any]
    ) -> JobData:
        """`view`: the arguments as a dead letter keeps them, or None."""
        return JobData(number, task, job_id, tenant, self.arguments(task, view), headers)

    def arguments(self, task: str, view: Any) -> dict[str, Any]:
        """The arguments by name, as far as the message or the signature of the job names them."""
        if not isinstance(view, dict):
            return {}
        args, kwargs = view.get("args"), view.get("kwargs")
        if not isinstance(args, list) or not isinstance(kwargs, dict):
            body = view.get("body")
            return dict(body) if isinstance(body, dict) else {}
        if args and getattr(job := self.harness.app.tasks.get(task), "is_job", False):
            try:
                return dict(job.spec.signature.sent.bind_partial(*args, **kwargs).arguments)
            except TypeError:  # they don't fit the code of today
                pass
        return dict(kwargs)

    def levels(self, session: Session, jobs: Sequence[JobData]) -> dict[int, int]:
        """The level of each job by its `id`: the same for one alone as among others."""
        found = {job.id: 0 if self.embedded is None else self._embedded(job) for job in jobs}
        if self.live is None:
            return found
        by_tenant = defaultdict(list)
        for job in jobs:
            if found[job.id] < HIGHEST:
                by_tenant[job.tenant].append(job)
        for tenant, theirs in by_tenant.items():
            for number, level in self._live(session, tenant, theirs).items():
                found[number] = max(found[number], level)
        return found

    def _embedded(self, job: JobData) -> int:
        name = self.embedded or ""
        return _known(job.arguments[name] if name in job.arguments else job.headers.get(name))

    def _live(self, session: Session, tenant: str | None, jobs: list[JobData]) -> dict[int, int]:
        """What the project says. After an error each half is asked for alone: only the culprit is hidden."""
        try:
            answer = self._ask(session, tenant, jobs)
            return {job.id: _known(answer.get(job.id)) for job in jobs}
        except Exception as error:
            if len(jobs) == 1:
                log.debug("no level of %s %s: %r", jobs[0].task, jobs[0].job_id, error)
                return {jobs[0].id: HIGHEST}
        half = len(jobs) // 2
        return self._live(session, tenant, jobs[:half]) | self._live(session, tenant, jobs[half:])

    def _ask(self, session: Session, tenant: str | None, jobs: list[JobData]) -> dict[int, Any]:
        """Call the function in a savepoint, which ends with it: nothing of what it has set or written stays."""
        connection = session.connection()
        work = WorkSession(bind=connection, join_transaction_mode="create_savepoint")
        try:
            with guarded(connection):
                if (begin := self.harness.settings.on_begin) is not None:
                    begin(work, tenant)
                assert self.live is not None
                return dict(self.live(work, jobs))
        finally:
            Session.close(work)


def _known(level: Any) -> int:
    return level if type(level) is int and 0 <= level <= HIGHEST else HIGHEST
