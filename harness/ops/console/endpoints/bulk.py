"""API routes to start, inspect and stop bulk operations."""

import json
from dataclasses import replace
from functools import partial
from typing import Annotated, Literal

from fastapi import APIRouter, Path, Response
from fastapi.encoders import jsonable_encoder
from pydantic import Field

from harness.ops.access.identity import Permission
from harness.ops.console.access import CurrentAdmin
from harness.ops.console.endpoints.api import ANY_CASE, ERRORS, Body, Id, Idempotent, Limit, QueryFilter, Text
from harness.ops.console.view import JSONResponse
from harness.ops.errors import NotFound
from harness.ops.letters.bulk import MAX_BULK
from harness.ops.letters.bulk_queries import BulkAct, BulkRequest
from harness.ops.request import DEFAULT_RATE, DEFAULT_STOP_AFTER, MAX_RATE

router = APIRouter(prefix="/api/v1", responses=ERRORS)
ActId = Annotated[int, Path(ge=1, lt=2**63, description="The bulk operation's ID.")]


class Bulk(Body):
    """An operation on the pending dead letters that match the query parameters.

    `expect` must equal the number of matches. `newest` excludes higher IDs, `ids` selects specific ones, and `limit`
    takes only the oldest. `rate` is the maximum per second, and `stop_after` the number of new failures that stops a
    replay. It also [waits for retries](../howto/console.md#stop-a-replay-that-fails). `current_limits` clears the
    stored time limits. A discard requires a `note`.
    """

    action: Annotated[Literal["replay", "retry", "discard"], ANY_CASE]
    expect: Annotated[int, Field(ge=1, le=MAX_BULK)]
    newest: Id | None = None
    limit: Annotated[int, Field(ge=1, le=MAX_BULK)] | None = None
    ids: Annotated[list[Id], Field(min_length=1, max_length=MAX_BULK)] | None = None
    rate: Annotated[float, Field(gt=0, le=MAX_RATE, allow_inf_nan=False)] | None = DEFAULT_RATE
    stop_after: Annotated[int, Field(ge=1, lt=2**31)] | None = DEFAULT_STOP_AFTER
    note: Text | None = None
    rerun_finished: bool = False
    no_effect: bool = False
    out_of_order: bool = False
    current_limits: bool = False


@router.post("/dead-letters/bulk", status_code=202, summary="Start a bulk replay or discard", response_model=BulkAct)
def begin_bulk(admin: CurrentAdmin, which: QueryFilter, execute: Idempotent, given: Bulk) -> Response:
    """Freezes the selection for the watch process. Poll `Location` for progress.

    A replay skips `outcome_unknown`, `too_old` and `conflict` unless `ids` names them. The first two then require
    `no_effect` and a `note`. It skips `swallowed` unless `ids` or `reason` selects them, and then requires
    `rerun_finished`.
    """
    action = Permission.discard if given.action == "discard" else Permission.replay
    admin.require(Permission.view, action, Permission.bulk)
    which = replace(which, ids=tuple(given.ids or ()), newest=given.newest)
    wanted = BulkRequest(
        str(action),
        given.note,
        given.rate,
        given.stop_after,
        current_limits=given.current_limits,
        out_of_order=given.out_of_order,
    )
    call = partial(
        admin.bulk.start,
        wanted,
        which,
        expect=given.expect,
        limit=given.limit,
        rerun_finished=given.rerun_finished,
        no_effect=given.no_effect,
    )
    started = execute(call, lambda act_id: {"id": act_id}, 202)
    act_id = json.loads(bytes(started.body))["id"]
    return JSONResponse(jsonable_encoder(show_act(act_id, admin)), 202, headers={"Location": f"/api/v1/bulk/{act_id}"})


@router.get("/bulk", summary="List bulk operations")
def list_acts(admin: CurrentAdmin, limit: Limit = 50) -> list[BulkAct]:
    """Newest first: your own, or all with `platform`."""
    return admin.bulk.find(limit=limit)


@router.get("/bulk/{act_id}", summary="Get a bulk operation")
def show_act(act_id: ActId, admin: CurrentAdmin) -> BulkAct:
    """Includes the number of dead letters with each result."""
    found = admin.bulk.find(act_id)
    if not found:
        raise NotFound("No such bulk operation.")
    return found[0]


@router.post("/bulk/{act_id}/cancel", summary="Stop a bulk operation", response_model=BulkAct)
def cancel_bulk(act_id: ActId, admin: CurrentAdmin, execute: Idempotent) -> Response:
    """The remaining dead letters stay open. Jobs already replayed continue."""
    admin.require(Permission.view, Permission.bulk)
    call = partial(admin.bulk.stop, act_id)
    execute(call, lambda _: {"id": act_id}, 200)
    return JSONResponse(jsonable_encoder(show_act(act_id, admin)))
