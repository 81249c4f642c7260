"""The API route for the run history."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Depends, Query, Request, Response

from harness.features.history.search import Term
from harness.features.history.values import RunFilter
from harness.ops.console.access import CurrentAdmin
from harness.ops.console.endpoints.api import ANY_CASE, ERRORS, After, Limit, Text, When, _page
from harness.ops.console.format import parse_cursor
from harness.ops.jobs.runs import RunRecord
from harness.ops.request import read_pair
from harness.worker.reporting.runs import RunOutcome

router = APIRouter(prefix="/api/v1", responses=ERRORS)


def build_filter(
    task: Annotated[Text | None, Query(description="Filter by task name.")] = None,
    queue: Annotated[Text | None, Query(description="Filter by queue.")] = None,
    worker: Annotated[Text | None, Query(description="Filter by worker.")] = None,
    outcome: Annotated[RunOutcome | None, ANY_CASE, Query(description="Filter by outcome.")] = None,
    tenant: Annotated[Text | None, Query(description="Filter by tenant.")] = None,
    job_id: Annotated[Text | None, Query(description="The job ID.")] = None,
    root_id: Annotated[Text | None, Query(description="This task and its descendants. Requires view_payload.")] = None,
    since: Annotated[When | None, Query(description="Finished at or after this time.")] = None,
    until: Annotated[When | None, Query(description="Finished before this time.")] = None,
    q: Annotated[
        Text | None,
        Query(description="IDs, task names, values and `name=value`, which must all match. Requires view_payload."),
    ] = None,
    argument: Annotated[
        list[Text] | None,
        Query(description="`name:value`, the value in JSON or as plain text: `account_id:7`. Requires view_payload."),
    ] = None,
) -> RunFilter:
    """Build a filter from the query parameters."""
    return RunFilter(
        job_id=job_id,
        root_id=root_id,
        task=task,
        queue=queue,
        worker=worker,
        outcome=outcome,
        tenant=tenant,
        since=since,
        until=until,
        arguments=tuple(Term.parse(*read_pair(each, ":")) for each in argument or ()),
        words=q,
    )


@router.get("/runs", summary="List recorded runs, newest first")
def list_runs(
    request: Request,
    response: Response,
    admin: CurrentAdmin,
    which: Annotated[RunFilter, Depends(build_filter)],
    limit: Limit = 50,
    after: After = None,
) -> list[RunRecord]:
    """Requires `harness_history`. A run without a record may still have happened. Reading arguments is audited."""
    found = admin.runs.find(which, limit=limit + 1, before=parse_cursor(after))
    return _page(request, response, found, limit, lambda run: run.cursor)
