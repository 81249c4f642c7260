"""The console's ASGI app, security headers and error responses.

Serve it with `celery -A yourapp harness console`, or mount it in another app.
"""

import logging
from collections.abc import Mapping
from typing import Any

from fastapi import Depends, FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import RedirectResponse, Response
from sqlalchemy.exc import DBAPIError
from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.middleware.body_limit import RequestBodyLimitMiddleware
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from harness.core.errors import HarnessError, InvalidPayload, NoSuchDeadLetter, ReasonMissing, Refused
from harness.core.text import with_app
from harness.db.errors import DatabaseUnavailable, SchemaOutdated, is_unavailable, sqlstate
from harness.ops.access.identity import Permission
from harness.ops.cache import QueryCache
from harness.ops.console import access, pages
from harness.ops.console.endpoints import api, bulk, jobs_api
from harness.ops.console.format import build_url
from harness.ops.console.view import HTMLResponse, JSONResponse, plain_page
from harness.ops.errors import AuditUnavailable, Forbidden, NotFound, QueueUnsearched, WorkflowId
from harness.ops.metrics.collector import ServiceMetrics, exposition
from harness.runtime import Runtime

log = logging.getLogger("harness")
API = "/api/v1"
#: No external resources, inline scripts or styles, or framing.
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; "
    "frame-ancestors 'none'; base-uri 'none'"
)
HEADERS = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}
#: Maximum request size in bytes.
MAX_REQUEST_BYTES = 4_000_000
#: SQLSTATEs: undefined_table, undefined_column, insufficient_privilege.
NO_TABLE = ("42P01", "42703", "42501")
#: `Retry-After` in seconds while PostgreSQL or the broker is unavailable.
RETRY_AFTER = 5
#: In matching order.
ROUTERS = (pages.router, access.router, bulk.router, api.router, jobs_api.router)


def create_app(harness: Runtime) -> FastAPI:
    """Create the console.

    Args:
        harness: The service to show.

    Returns:
        An ASGI app.

    Raises:
        ConfigError: A console setting is invalid.
    """
    harness.app.loader.import_default_modules()
    app = FastAPI(
        title="Celery job harness",
        openapi_url=f"{API}/openapi.json",
        docs=None,
        dependencies=[Depends(api.reject_repeats)],
    )
    app.state.harness = harness
    app.state.pages = [*pages.PATTERNS]
    app.state.access = access.Access(harness)
    service = ServiceMetrics(harness)
    app.state.metrics = lambda: exposition(service)
    for router in ROUTERS:
        app.include_router(router)
    # FastAPI's `max_body_size` would answer from outside the next middleware, and so without its headers.
    app.add_middleware(RequestBodyLimitMiddleware, max_body_size=MAX_REQUEST_BYTES)
    app.add_middleware(SecurityMiddleware, cache=app.state.access.cache)
    for error in (HarnessError, HTTPException, RequestValidationError, DBAPIError):
        app.add_exception_handler(error, handle_error)
    return app


class SecurityMiddleware:
    """Reject cross-site requests, add security headers, and clear the cache after each change."""

    def __init__(self, app: ASGIApp, cache: QueryCache) -> None:
        self.app = app
        self.cache = cache

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers.setdefault(name, value)
                headers.setdefault("Cache-Control", "no-store")
                if scope["method"] not in access.SAFE:
                    self.cache.clear()
            await send(message)

        request = Request(scope)
        may_have_token = is_api(request) and access.read_bearer(request) is not None  # `identify` checks these
        if access.is_forged(request) and not may_have_token:
            await handle_error(request, access.CrossSite())(scope, receive, send_with_headers)
        else:
            await self.app(scope, receive, send_with_headers)


# -- errors -----------------------------------------------------------------------------------------------------------


def handle_error(request: Request, error: Exception) -> Response:
    """Map an exception to a response."""
    match error:
        case access.Unauthenticated():
            is_navigation = request.method == "GET" and access.SCRIPT_HEADER not in request.headers
            if is_navigation and not is_api(request) and not request.url.path.endswith("/sign-in"):
                return RedirectResponse(_build_sign_in_url(request), status_code=303)
            return error_response(request, 401, "Invalid token", str(error), {"WWW-Authenticate": "Bearer"})
        case access.TooManyAttempts():
            headers = {"Retry-After": str(int(access.THROTTLE_WINDOW))}
            return error_response(request, 429, "Too many attempts", str(error), headers)
        case access.CrossSite():
            return error_response(request, 403, "Cross-site request rejected", "Nothing was done.")
        case Forbidden():
            return error_response(request, 403, "Not allowed", str(error))
        case WorkflowId():
            return error_response(request, 404, "Part of a workflow", str(error))
        case QueueUnsearched():
            return error_response(request, 503, "Queues not searched", str(error), {"Retry-After": str(RETRY_AFTER)})
        case NotFound() | NoSuchDeadLetter() | HTTPException(status_code=404):
            return error_response(request, 404, "Not found", "It does not exist, or you do not have access to it.")
        case InvalidPayload():
            return error_response(request, 422, "Invalid arguments", error.message, errors=error.errors)
        case ReasonMissing():
            return error_response(request, 422, "A reason is missing", str(error))
        case Refused():
            return error_response(request, 409, "Refused", str(error))
        case _ if isinstance(error, SchemaOutdated) or sqlstate(error) in NO_TABLE:
            what = "Run `celery -A yourapp harness migrate`, and apply the output of `migrate --grants ROLE`."
            return error_response(request, 503, "The tables are older than this release", what, {"Retry-After": "60"})
        case DBAPIError() if not is_unavailable(error):
            log.error("console: %s %s: %s", request.method, request.url.path, error.orig)
            return error_response(request, 500, "Database error", "See the console's log.")
        case AuditUnavailable():
            log.error("console: %s", error)
            what = "Nothing was shown or changed. See the console's log."
            return error_response(request, 503, "Audit log unavailable", what, {"Retry-After": str(RETRY_AFTER)})
        case DatabaseUnavailable() | DBAPIError():
            what = "Nothing is lost: workers hold their messages and resume when it recovers."
            return error_response(request, 503, "Database unavailable", what, {"Retry-After": str(RETRY_AFTER)})
        case RequestValidationError():
            errors = [{"where": list(each["loc"]), "what": each["msg"]} for each in error.errors()]
            return error_response(request, 422, "Invalid request", "See errors.", errors=errors)
        case HTTPException():
            return error_response(request, error.status_code, str(error.detail), "", error.headers)
    return error_response(request, 422, "Invalid request", str(error))


def _build_sign_in_url(request: Request) -> str:
    """Return the address of the sign-in form, which leads back to the requested page."""
    root = access.get_root(request)
    path = request.url.path.removeprefix(root)
    back = f"{root}{path}?{request.url.query}".rstrip("?")
    return build_url(f"{root}/sign-in", back=None if back in (root, f"{root}/") else back)


def is_api(request: Request) -> bool:
    return request.url.path.removeprefix(str(request.scope.get("root_path", ""))).startswith(API)


def error_response(
    request: Request, status: int, title: str, detail: str, headers: Mapping[str, str] | None = None, **more: Any
) -> Response:
    """Render an error as RFC 9457 problem details, or as a page."""
    detail = with_app(detail)
    if is_api(request):
        body = {"type": "about:blank", "title": title, "status": status, "detail": detail, **more}
        return JSONResponse(body, status, headers, media_type="application/problem+json")
    if (back := getattr(request.state, "back", None)) is not None:
        return HTMLResponse(plain_page(access.get_root(request), title, detail, back=back), status, headers)
    again = RETRY_AFTER if status == 503 and request.method == "GET" else 0
    page = plain_page(access.get_root(request), title, detail, again=again, way_out=_choose_way_out(request))
    return HTMLResponse(page, status, headers)


def _choose_way_out(request: Request) -> tuple[str, str]:
    """Return the path and the text of an error page's link."""
    who = getattr(request.state, "identity", None)
    if who is None or who.may(Permission.view):
        return "/", "Back to the overview"
    if who.may(Permission.audit):
        return "/audit", "Back to the audit log"
    return "/sign-in", "Sign in with another token"
