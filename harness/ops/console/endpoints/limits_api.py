"""API routes for limits."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any

from fastapi import APIRouter, Query, Response
from fastapi.encoders import jsonable_encoder
from pydantic import BaseModel, Field

from harness.features.limits.values import Allowance
from harness.ops.access.identity import Permission
from harness.ops.console.access import CurrentAdmin
from harness.ops.console.endpoints.api import ERRORS, Body, Idempotent, Text
from harness.ops.jobs.limits import LimitUse, build_allowance

router = APIRouter(prefix="/api/v1", responses=ERRORS)


class ResetKey(Body):
    """One key of the limit `name`. Omit `key` for a limit that has none."""

    name: Text
    key: Text | None = None
    note: Text | None = None


class OverrideKey(ResetKey):
    """Numbers that are not given come from the limit's definition. `rate` is a string such as `10/s`."""

    note: Annotated[Text, Field(min_length=1)]
    concurrency: Annotated[int, Field(strict=True)] | None = None
    rate: Text | None = None
    burst: Annotated[int, Field(strict=True)] | None = None


class KeyAllowance(BaseModel):
    """The numbers that now apply to a key."""

    name: str
    key: str | None
    allowance: Allowance


def _build_body(given: ResetKey, allowance: Allowance) -> dict[str, Any]:
    body: dict[str, Any] = jsonable_encoder(KeyAllowance(name=given.name, key=given.key, allowance=allowance))
    return body


@router.get("/limits", summary="List limits and their use")
def list_limits(
    admin: CurrentAdmin,
    name: Annotated[Text | None, Query(description="Only this limit.")] = None,
    key: Annotated[Text | None, Query(description="Only this key.")] = None,
    limit: Annotated[int, Query(ge=0, le=200, description="Maximum number of keys for each limit.")] = 20,
) -> list[LimitUse]:
    """Overridden keys come first, then the busiest. Requires `view_payload` and `platform`, at every level."""
    return admin.limits.find(name, key=key, most=limit)


@router.post("/limits/override", summary="Override one key of a limit", response_model=KeyAllowance)
def override_limit(admin: CurrentAdmin, execute: Idempotent, given: OverrideKey) -> Response:
    """Applies from the next start until it is reset. Requires `steer` and `platform`, at every level."""
    admin.require_everything(Permission.steer)
    numbers = build_allowance(given.concurrency, given.rate, given.burst)
    call = partial(admin.limits.override, given.name, given.key, numbers, given.note)
    return execute(call, partial(_build_body, given), 200)


@router.post("/limits/reset", summary="Remove a key's override and end its hold", response_model=KeyAllowance)
def reset_limit(admin: CurrentAdmin, execute: Idempotent, given: ResetKey) -> Response:
    """Requires `steer` and `platform`, at every level."""
    admin.require_everything(Permission.steer)
    return execute(partial(admin.limits.reset, given.name, given.key, given.note), partial(_build_body, given), 200)
