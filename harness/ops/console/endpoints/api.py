"""The HTTP API at `/api/v1`. Every route goes through `Admin`.

A request that repeats an `Idempotency-Key` receives the first response and is not executed again.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, fields
from datetime import UTC, datetime
from functools import partial
from io import BytesIO
from typing import IO, Annotated, Any, Literal

from fastapi import APIRouter, Depends, Header, Path, Query, Request, Response
from fastapi.dependencies.models import Dependant
from fastapi.exceptions import RequestValidationError
from fastapi.responses import StreamingResponse
from pydantic import AfterValidator, AwareDatetime, BaseModel, BeforeValidator, ConfigDict, Field
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from harness.arguments.message import Message, jsonable
from harness.arguments.numbers import parse_json
from harness.core.durations import parse_time
from harness.core.errors import Refused
from harness.failures.failure import Reason
from harness.failures.reasons import STALL_WARNING
from harness.maintenance.replay import Result
from harness.ops.access.identity import Permission
from harness.ops.access.queries import Responses
from harness.ops.admin import Admin
from harness.ops.console.access import CurrentAdmin
from harness.ops.console.format import MAX_BODY_LENGTH, format_cursor, parse_cursor
from harness.ops.console.summaries import name_keys
from harness.ops.console.view import JSONResponse
from harness.ops.console.views.system import run_checks
from harness.ops.errors import NotFound
from harness.ops.jobs.steer import Scheduled
from harness.ops.letters.cause_queries import Cause
from harness.ops.letters.causes import CauseReader
from harness.ops.letters.edit import Form
from harness.ops.records import Details, JobLife, Page, to_public_entry
from harness.ops.request import InvalidRequest, read_pair, read_status, read_text
from harness.outcomes.state import Wait
from harness.schema.tables import PageCursor
from harness.store.dead_letter_search import Filter
from harness.store.monitoring.heartbeats import Heartbeat
from harness.store.waiting import JobFilter, select_kinds


def _utc(value: datetime) -> datetime:
    try:
        return value.astimezone(UTC)  # PostgreSQL rejects some offsets
    except OverflowError:
        raise ValueError("is out of range in UTC") from None


def _parse_time(value: Any) -> Any:
    return parse_time(value) if isinstance(value, str) and re.match(r"\s*\d{4}-", value) else value


When = Annotated[AwareDatetime, BeforeValidator(_parse_time), AfterValidator(_utc)]
ANY_CASE = BeforeValidator(lambda value: value.lower() if isinstance(value, str) else value)
Text = Annotated[str, AfterValidator(partial(read_text, name="It", may_be_empty=True)), Field(max_length=1000)]
FilledText = Annotated[Text, Field(min_length=1)]
ReplayCount = Annotated[int, Field(ge=0, lt=2**31)]
Id = Annotated[int, Field(ge=1, lt=2**63)]
DeadLetterId = Annotated[int, Path(ge=1, lt=2**63, description="The dead letter's ID.")]
Limit = Annotated[int, Query(ge=1, le=200, description="Maximum number of results.")]
Before = Annotated[Id | None, Query(description="Cursor for the next page: only lower IDs.")]


class Problem(BaseModel):
    """An error in RFC 9457 format."""

    type: str
    title: str
    status: int
    detail: str


#: Error responses common to all routes.
ERRORS: dict[int | str, dict[str, Any]] = {
    status: {"description": text, "content": {"application/problem+json": {"schema": Problem.model_json_schema()}}}
    for status, text in {
        401: "The token is missing or invalid.",
        403: "A permission is missing.",
        404: "The object does not exist or is hidden from the caller.",
        409: "The state has changed, or does not allow the action.",
        422: "The request is invalid.",
        429: "Too many invalid tokens came from this address.",
        503: "PostgreSQL or the audit log is unavailable, or the search of a queue timed out. See `Retry-After`.",
    }.items()
}


async def reject_repeats(request: Request) -> None:
    """Reject a repeated query parameter that takes one value. FastAPI would use only the last."""
    for name in sorted(_get_query_names(request.scope["route"].dependant) - {"argument"}):
        if len(request.query_params.getlist(name)) > 1:
            raise RequestValidationError([{"loc": ("query", name), "msg": "Must be given only once"}])


router = APIRouter(prefix="/api/v1", responses=ERRORS)


# -- responses --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MessageView:
    """A message for display. `text` is the start of its body, or null if binary. `size` is in bytes."""

    queue: str
    content_type: str | None
    content_encoding: str | None
    headers: Any
    properties: Any
    size: int
    text: str | None

    @classmethod
    def of(cls, message: Message) -> MessageView:
        is_cut = len(message.body) > MAX_BODY_LENGTH
        try:
            text = message.body[:MAX_BODY_LENGTH].decode("utf-8", "ignore" if is_cut else "strict")
        except UnicodeDecodeError:
            text = None
        headers = jsonable(message.headers)
        properties = jsonable(message.properties)
        kind = (message.queue, message.content_type, message.content_encoding)
        return cls(*kind, headers, properties, len(message.body), text)


@dataclass(frozen=True, slots=True)
class DeadLetter(Details):
    __doc__ = Details.__doc__

    message: MessageView | None  # type: ignore[assignment]


# -- reading ----------------------------------------------------------------------------------------------------------


def build_filter(
    admin: CurrentAdmin,
    status: Annotated[
        Literal["pending_review", "replayed", "discarded", "all"], ANY_CASE, Query(description="Filter by status.")
    ] = "pending_review",
    reason: Annotated[Reason | None, ANY_CASE, Query(description="Filter by reason.")] = None,
    task: Annotated[Text | None, Query(description="Filter by task name.")] = None,
    consumer: Annotated[Text | None, Query(description="Filter by consumer: `service/task`.")] = None,
    queue: Annotated[Text | None, Query(description="Filter by queue.")] = None,
    tenant: Annotated[Text | None, Query(description="Filter by tenant.")] = None,
    fingerprint: Annotated[Text | None, Query(description="Filter by error fingerprint.")] = None,
    correlation_id: Annotated[Text | None, Query(description="Filter by correlation ID.")] = None,
    job_id: Annotated[Text | None, Query(description="The job ID.")] = None,
    since: Annotated[When | None, Query(description="Created at or after this time.")] = None,
    until: Annotated[When | None, Query(description="Created before this time.")] = None,
    error: Annotated[Text | None, Query(description="A substring of the error. Requires view_payload.")] = None,
    argument: Annotated[
        list[Text] | None,
        Query(description="`name:value`, the value in JSON or as plain text: `account_id:7`. Requires view_payload."),
    ] = None,
) -> Filter:
    """Build a filter from the query parameters."""
    return Filter(
        status=read_status(status),
        reason=reason,
        task=task,
        consumer=consumer,
        queue=queue,
        tenant=tenant,
        fingerprint=fingerprint,
        correlation_id=correlation_id,
        job_id=job_id,
        since=since,
        until=until,
        error=error,
        arguments=tuple(admin.harness.argument(*read_pair(each, ":")) for each in argument or ()),
    )


QueryFilter = Annotated[Filter, Depends(build_filter)]


@router.get("/dead-letters", summary="List dead letters, newest first")
def list_dead_letters(
    response: Response,
    admin: CurrentAdmin,
    which: QueryFilter,
    limit: Limit = 50,
    before: Before = None,
    after: Annotated[Id | None, Query(description="Cursor for the previous page: only higher IDs.")] = None,
) -> Page:
    """`X-Total-Count` counts the visible matches, up to 1000. `X-Truncated: true` means that there may be more."""
    page = admin.letters.find(which, limit=limit, before=None if after else before, after=after)
    response.headers["X-Total-Count"] = str(page.total)
    if page.truncated:
        response.headers["X-Truncated"] = "true"
    return page


@router.get("/dead-letters/{dead_letter_id}", summary="Get a dead letter")
def show_dead_letter(
    dead_letter_id: DeadLetterId,
    admin: CurrentAdmin,
    reveal: Annotated[bool, Query(description="Show masked values. Audited.")] = False,
) -> DeadLetter:
    """Secrets are masked. The read is audited."""
    found = admin.letters.get(dead_letter_id, reveal=reveal)
    shown = {field.name: getattr(found, field.name) for field in fields(found)}
    shown["message"] = found.message and MessageView.of(found.message)
    shown["advice"] = name_keys(found.advice)
    shown["audit"] = [to_public_entry(row) for row in found.audit]
    return DeadLetter(**shown)


@router.get(
    "/dead-letters/{dead_letter_id}/message", response_class=Response, summary="Download a dead letter's message"
)
def show_message(dead_letter_id: DeadLetterId, admin: CurrentAdmin) -> Response:
    """The exact bytes, as a download. If they contain secrets, this is audited as a reveal."""
    name = f'attachment; filename="dead-letter-{dead_letter_id}.bin"'
    body = admin.letters.message(dead_letter_id).body
    return Response(body, media_type="application/octet-stream", headers={"Content-Disposition": name})


@router.get(
    "/dead-letters/{dead_letter_id}/attached/{sha256}", response_class=Response, summary="Download an attachment"
)
def show_attached(
    dead_letter_id: DeadLetterId,
    sha256: Annotated[str, Path(pattern="^[0-9a-f]{64}$", description="The checksum in the argument.")],
    admin: CurrentAdmin,
) -> Response:
    """Served as a download. The response is aborted if the checksum does not match."""
    content = admin.letters.attached(dead_letter_id, sha256)
    name = f'attachment; filename="dead-letter-{dead_letter_id}-{sha256[:8]}.bin"'
    headers = {"Content-Disposition": name, "Content-Length": str(content.size)}
    file = BytesIO(content.read()) if content.url is None else admin.harness.attachments.open(content.url)
    return StreamingResponse(_checked(file, sha256), media_type="application/octet-stream", headers=headers)


def _checked(file: IO[bytes], wanted: str) -> Iterator[bytes]:
    """Stream a file, withholding the last chunk until its SHA-256 is verified."""
    digest = hashlib.sha256()
    last = b""
    with file:
        while part := file.read(1 << 20):
            digest.update(part)
            yield last
            last = part
    if digest.hexdigest() != wanted:
        raise OSError("The attachment does not match its SHA-256 checksum.")
    yield last


@router.get("/causes", summary="Count dead letters by cause")
def list_causes(
    admin: CurrentAdmin,
    limit: Limit = 50,
    offset: Annotated[int, Query(ge=0, le=10_000, description="Number of causes to skip.")] = 0,
    task: Annotated[Text | None, Query(description="Filter by task name.")] = None,
    reason: Annotated[Reason | None, ANY_CASE, Query(description="Filter by reason.")] = None,
    tenant: Annotated[Text | None, Query(description="Count only this tenant's jobs.")] = None,
    error: Annotated[Text | None, Query(description="A substring of the latest error. Requires view_payload.")] = None,
    closed: Annotated[bool, Query(description="Only causes without an open dead letter.")] = False,
) -> list[Cause]:
    """A cause groups failures by task, reason and raising statement. The most urgent come first."""
    which = {"task": task, "reason": reason, "words": error}
    return CauseReader(admin).find(tenant=tenant, closed=closed, limit=limit, offset=offset, **which)


@router.get("/jobs/{job_id:path}", summary="Get a job")
def show_job(job_id: Annotated[Text, Path(description="The job ID.")], admin: CurrentAdmin) -> list[JobLife]:
    """The state, attempts and timeline of each job or tracked task with this ID, finished or not."""
    lookup = admin.tasks
    try:
        return lookup.get(job_id)
    except NotFound:
        lookup.reject_workflow(job_id)
        raise


After = Annotated[Text | None, Query(description="Cursor for the next page, from the `Link` header.")]


def _page[T](
    request: Request, response: Response, rows: list[T], limit: int, cursor: Callable[[T], PageCursor]
) -> list[T]:
    """Return the first `limit` rows, and set a `Link` header if there are more."""
    if len(rows) > limit:
        following = request.url.include_query_params(after=format_cursor(cursor(rows[limit - 1])))
        response.headers["Link"] = f'<?{following.query}>; rel="next"'
    return rows[:limit]


async def build_job_filter(
    state: Annotated[
        Literal["queued", "retrying", "scheduled", "held", "stuck"] | None,
        ANY_CASE,
        Query(description="Filter by state."),
    ] = None,
    waits_for: Annotated[Wait | None, ANY_CASE, Query(description="Filter by what the job waits for.")] = None,
    task: Annotated[Text | None, Query(description="Filter by task name.")] = None,
    queue: Annotated[Text | None, Query(description="Filter by queue.")] = None,
    tenant: Annotated[Text | None, Query(description="Filter by tenant.")] = None,
    lease: Annotated[Text | None, Query(description="The lock or limit waited for. Requires view_payload.")] = None,
    ordering_key: Annotated[Text | None, Query(description="Filter by ordering key. Requires view_payload.")] = None,
) -> JobFilter:
    """Build a filter for waiting jobs from the query parameters."""
    return JobFilter(select_kinds(state, waits_for), task, queue, tenant, ordering_key=ordering_key, lease=lease)


JobQuery = Annotated[JobFilter, Depends(build_job_filter)]


@router.get("/inbox", summary="List waiting jobs, next due first")
def list_inbox(
    request: Request, response: Response, admin: CurrentAdmin, which: JobQuery, limit: Limit = 50, after: After = None
) -> list[dict[str, Any]]:
    """Includes retries, replays, scheduled and held jobs, and the outbox. `kind` is what each waits for."""
    rows = admin.jobs.find(which, limit=limit + 1, after=parse_cursor(after))
    page = _page(request, response, rows, limit, lambda row: row["cursor"])
    return [{name: value for name, value in row.items() if name not in ("cursor", "current")} for row in page]


@router.get("/keys", summary="List blocked ordering keys")
def list_keys(
    request: Request, response: Response, admin: CurrentAdmin, limit: Limit = 50, after: After = None
) -> list[dict[str, Any]]:
    """Oldest first. A key resumes when its dead letter is replayed successfully or discarded."""
    rows = admin.jobs.blocked_keys(limit=limit + 1, after=parse_cursor(after))
    page = _page(request, response, rows, limit, lambda row: (row["since"], row["letter_id"]))
    return [{"dead_letter_id": row.pop("letter_id"), **row} for row in page]


@router.get("/heartbeats", summary="List process heartbeats")
def list_heartbeats(admin: CurrentAdmin) -> list[Heartbeat]:
    """Newest first. Ages are in seconds."""
    return admin.system.heartbeats()


@router.get("/schedule", summary="List the beat schedule")
def list_schedule(admin: CurrentAdmin) -> list[Scheduled]:
    """Includes the last and next run, where known."""
    return admin.system.schedule()


@router.get("/checks", summary="Run the configuration checks")
def list_checks(admin: CurrentAdmin) -> list[dict[str, Any]]:
    """Worst first. Requires `platform`. Querying PostgreSQL and the broker may take seconds."""
    return [{**asdict(finding), "verdict": str(finding.verdict)} for finding in run_checks(admin)]


@router.get("/audit", summary="List audit entries")
def list_audit(
    admin: CurrentAdmin,
    limit: Limit = 50,
    before: Before = None,
    actor: Annotated[Text | None, Query(description="Filter by actor.")] = None,
    action: Annotated[Text | None, ANY_CASE, Query(description="Filter by action, such as `replayed`.")] = None,
    dead_letter_id: Annotated[Id | None, Query(description="Filter by dead letter.")] = None,
    part_of: Annotated[Text | None, Query(description="Filter by bulk action, as `details` names it.")] = None,
) -> list[dict[str, Any]]:
    """Newest first."""
    which = {"actor": actor, "action": action, "letter_id": dead_letter_id, "part_of": part_of}
    rows = admin.audit_log.find(limit=limit, before=before, **which)
    return [to_public_entry(row) for row in rows]


@router.get("/metrics", response_class=Response, summary="Get Prometheus metrics")
def show_metrics(request: Request, admin: CurrentAdmin) -> Response:
    """Covers all tenants, so it requires `platform`."""
    admin.require(Permission.view, Permission.platform)
    text = request.app.state.metrics()
    return Response(text, media_type="text/plain; version=0.0.4; charset=utf-8")


# -- actions ----------------------------------------------------------------------------------------------------------


class IdempotentCall:
    """Execute an action once per actor and `Idempotency-Key`, or unconditionally without a key."""

    def __init__(self, admin: Admin, key: str | None, digest: bytes) -> None:
        self.responses = Responses(admin)
        self.key = key
        self.digest = digest
        # Tokens of different tenants can have the same name.
        self.tenants = None if admin.tenants.names is None else sorted(admin.tenants.names)

    def __call__(self, call: Callable[..., Any], build_body: Callable[[Any], dict[str, Any]], status: int) -> Response:
        """Run `call`, storing the response through its `then` argument. `build_body` receives its result."""
        if (kept := self._kept()) is not None:
            return kept

        def keep(session: Session, result: Any) -> None:
            if self.key is not None:
                response = {"status": status, "body": build_body(result), "tenants": self.tenants}
                self.responses.keep(session, self.key, self.digest, response)

        try:
            result = call(then=keep)
        except Refused, IntegrityError:  # a concurrent duplicate may have committed first
            if (kept := self._kept()) is not None:
                return kept
            raise
        return JSONResponse(build_body(result), status)

    def _kept(self) -> Response | None:
        if self.key is None or (found := self.responses.find(self.key)) is None:
            return None
        digest, response = found
        if digest != self.digest or response.get("tenants", self.tenants) != self.tenants:
            raise InvalidRequest("This Idempotency-Key was used for another request. Use a new key for each action.")
        return JSONResponse(response["body"], response["status"])


async def once(
    request: Request,
    admin: CurrentAdmin,
    idempotency_key: Annotated[
        Text | None, Header(description="A unique string. A repeated request with this key runs only once.")
    ] = None,
) -> IdempotentCall:
    """Guard a mutating route: reject parameters that it would ignore, and honour `Idempotency-Key`."""
    _check_parameters(request)
    query = f"?{request.url.query}" if request.url.query else ""
    what = f"{request.method} {request.url.path}{query}\n".encode() + await request.body()
    return IdempotentCall(admin, idempotency_key, hashlib.sha256(what).digest())


def _check_parameters(request: Request) -> None:
    """Reject an unknown or empty query parameter: ignoring it would widen the selection."""
    known = sorted(_get_query_names(request.scope["route"].dependant))
    for name in request.query_params:
        values = request.query_params.getlist(name)
        if name not in known:
            raise InvalidRequest(f"Unknown query parameter {name!r}. This route accepts: {', '.join(known) or 'none'}.")
        if not all(values):
            raise RequestValidationError([{"loc": ("query", name), "msg": "Must not be empty"}])


def _get_query_names(dependant: Dependant) -> set[str]:
    return {each.alias for each in dependant.query_params}.union(*map(_get_query_names, dependant.dependencies))


Idempotent = Annotated[IdempotentCall, Depends(once)]


class Body(BaseModel):
    """A request body. Unknown fields are rejected."""

    model_config = ConfigDict(extra="forbid")


class Replay(Body):
    """`seen` is the replay count that you last saw; the request fails if it has changed.

    `to_task` and `to_queue` redirect the job, and require `edit`. `rerun_finished` confirms the replay of a
    `swallowed` error, whose task returned normally. `no_effect` states that an `outcome_unknown` or `too_old` job did
    not take effect, with `note` as the evidence. `current_limits` clears the stored time limits, so that the worker's
    own apply. `out_of_order` lets it overtake an earlier pending dead letter of its ordering key.
    """

    note: Text | None = None
    to_task: Text | None = None
    to_queue: FilledText | None = None
    rerun_finished: bool = False
    no_effect: bool = False
    out_of_order: bool = False
    current_limits: bool = False
    seen: ReplayCount | None = None


class Edit(Body):
    """`arguments` holds all arguments by name; masked values keep their originals. `note` gives the reason.

    A mask in a changed value is refused. `literal` lists the places that really have ten asterisks, such as `/title`.
    """

    arguments: dict[str, Any]
    literal: list[Text] = []
    out_of_order: bool = False
    note: FilledText
    seen: ReplayCount | None = None


class Edited(BaseModel):
    """`job_id` identifies the new job."""

    dead_letter_id: int
    job_id: str


async def _read_body(request: Request) -> bytes:
    return await request.body()


@router.get("/dead-letters/{dead_letter_id}/form", summary="Get editable arguments", response_model=Form)
def show_form(dead_letter_id: DeadLetterId, admin: CurrentAdmin) -> Response:
    """The handler's JSON schema and the current values, with secrets masked. Returns 409 if they cannot be edited."""
    form = admin.letters.form(dead_letter_id)
    # The values are exact, but JSON has no NaN or Infinity.
    plain = json.loads(json.dumps(asdict(form), default=str), parse_constant=lambda _: None)
    return JSONResponse(plain)


@router.post(
    "/dead-letters/{dead_letter_id}/edit-and-replay",
    status_code=202,
    summary="Edit and replay a dead letter",
    response_model=Edited,
)
def edit_dead_letter(
    dead_letter_id: DeadLetterId,
    admin: CurrentAdmin,
    execute: Idempotent,
    given: Edit,
    body: Annotated[bytes, Depends(_read_body)],
) -> Response:
    """Creates a new job and closes the dead letter. Returns 422 for invalid arguments."""
    admin.require(Permission.view, Permission.view_payload, Permission.edit)
    try:
        arguments = parse_json(body)["arguments"]  # in `given`, every number is a float
    except ValueError as error:
        raise InvalidRequest(f"The body is not valid JSON: {error}.") from None
    call = partial(
        admin.review.edit,
        dead_letter_id,
        arguments,
        given.note,
        literal=given.literal,
        out_of_order=given.out_of_order,
        seen=given.seen,
    )
    return execute(call, lambda job_id: {"dead_letter_id": dead_letter_id, "job_id": job_id}, 202)


class Discard(Body):
    """`note` gives the reason, for the audit log."""

    note: FilledText
    seen: ReplayCount | None = None


class Acted(BaseModel):
    """The result of an action. `resolved` means that the job had already succeeded."""

    dead_letter_id: int
    result: Result


@router.post("/dead-letters/{dead_letter_id}/retry", status_code=202, summary="Alias of replay", response_model=Acted)
@router.post(
    "/dead-letters/{dead_letter_id}/replay", status_code=202, summary="Replay a dead letter", response_model=Acted
)
def replay_dead_letter(
    dead_letter_id: DeadLetterId, admin: CurrentAdmin, execute: Idempotent, given: Replay | None = None
) -> Response:
    """Runs the same message with a full set of attempts. Poll the dead letter for the outcome.

    If the task's worker may only be stalled, the response has a `warning`.
    """
    admin.require(Permission.view, Permission.replay)
    options = given or Replay()
    if options.to_task or options.to_queue:
        admin.require(Permission.edit)
    to = admin.harness.destination(options.to_task, options.to_queue, current_limits=options.current_limits)
    call = partial(
        admin.review.replay,
        dead_letter_id,
        options.note,
        seen=options.seen,
        to=to,
        rerun_finished=options.rerun_finished,
        no_effect=options.no_effect,
        out_of_order=options.out_of_order,
    )
    may_run = STALL_WARNING in admin.letters.get_replay_warning([dead_letter_id])
    warning = {"warning": STALL_WARNING} if may_run else {}
    done = execute(call, lambda result: {"dead_letter_id": dead_letter_id, "result": result} | warning, 202)
    done.headers["Location"] = f"/api/v1/dead-letters/{dead_letter_id}"
    return done


@router.post("/dead-letters/{dead_letter_id}/discard", summary="Discard a dead letter", response_model=Acted)
def discard_dead_letter(
    dead_letter_id: DeadLetterId, admin: CurrentAdmin, execute: Idempotent, given: Discard
) -> Response:
    """Its job will not run again."""
    admin.require(Permission.view, Permission.discard)
    call = partial(admin.review.discard, dead_letter_id, given.note, seen=given.seen)
    return execute(call, lambda result: {"dead_letter_id": dead_letter_id, "result": result}, 200)
