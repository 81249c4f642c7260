"""Compare the time limits that dead letters were sent with to those that their tasks declare now."""

import json
from collections.abc import Mapping
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from harness.store.dead_letter_search import Filter
from harness.store.store import Store

#: Celery's header of the hard and the soft limit. PostgreSQL cannot parse all stored headers, which may contain NUL.
_HEADER = r'"timelimit": ?(\[(?:null|[0-9.e+-]+), ?(?:null|[0-9.e+-]+)\])'


def has_raised_limits(session: Session, store: Store, service: str, which: Filter, tasks: Mapping[str, Any]) -> bool:
    """Return whether `tasks` declare a longer limit than some match has stored, and no shorter one.

    A stored limit that its task does not declare counts as shortened, since clearing it could leave the job with none.
    """
    t = store.dead_letters.table
    header = func.substring(func.encode(t.c.headers, "escape"), _HEADER)
    is_raised = False
    for name, limits in session.execute(select(t.c.task, header).where(*which.terms(t, service)).distinct()).all():
        for option, stored in zip(("time_limit", "soft_time_limit"), json.loads(limits or "[]"), strict=False):
            if not stored:
                continue
            declared = getattr(tasks.get(name), option, None)
            if not isinstance(declared, int | float) or declared < stored:
                return False
            is_raised |= declared > stored
    return is_raised
