"""Routes for the HTML pages and their forms.

Each page is a function of a `View`. A live page asks for its own address again, so it equals a reload.
"""

import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Request
from fastapi.responses import FileResponse, RedirectResponse, Response
from sqlalchemy.exc import IntegrityError
from starlette.datastructures import FormData
from starlette.routing import compile_path

from harness.core.errors import InvalidPayload, Refused, UsageError
from harness.core.text import clean
from harness.ops.access.queries import Responses
from harness.ops.admin import Admin
from harness.ops.console.access import SCRIPT_HEADER, CurrentAdmin, find_return_url, get_root
from harness.ops.console.format import TimeFormatter, parse_zone
from harness.ops.console.view import HTMLResponse, Notice, Rendering, View
from harness.ops.console.views import forms, inbox, jobs, letters, limits, overview, system, trends, workers
from harness.ops.errors import NotFound
from harness.ops.request import parse_number

router = APIRouter(include_in_schema=False)
STATIC = Path(__file__).parent / "static"
#: The files that a page loads, by their name; nothing else is served.
FILES = {"console.css": "text/css", "console.js": "text/javascript", "icon.svg": "image/svg+xml"}
#: Maximum number of audited reads that are remembered for one page.
MAX_AUDITED = 2000
#: Lifetime of preference cookies, in seconds.
YEAR = 365 * 86_400
KEYS = (
    (("/",), "Search"),
    (("g o", "g b", "g d", "g t"), "Overview, tasks, dead letters, trends"),
    (("g w", "g p", "g s", "g i", "g a"), "Workers, schedule, system, inbox, audit"),
    (("j", "k"), "Next row, previous row"),
    (("Enter",), "Open the row"),
    (("x",), "Select the row"),
    (("r", "d"), "Focus the Replay or Discard button"),
    (("Esc",), "Close the confirmation"),
    (("?",), "This list"),
)


def shortcuts(view: View) -> Rendering:
    return Rendering("shortcuts.html", {"keys": KEYS}, is_live=False)


#: Pages by path. An ID in the path is passed to the function.
PAGES: dict[str, Callable[..., Rendering]] = {
    "/": overview.overview,
    "/causes": letters.causes,
    "/causes/{number:int}": letters.cause,
    "/dead-letters": letters.letters,
    "/dead-letters/{number:int}": letters.letter,
    "/jobs": jobs.job,
    "/runs": jobs.runs,
    "/trends": trends.trends,
    "/inbox": inbox.inbox,
    "/workers": workers.workers,
    "/schedule": workers.schedule,
    "/limits": limits.limits,
    "/system": system.system,
    "/audit": system.audit,
    "/shortcuts": shortcuts,
}
PATTERNS = {compile_path(path)[0]: page for path, page in PAGES.items()}


def build_page(view: View) -> Rendering:
    """Call the function of a view's page. Raises NotFound."""
    for pattern, page in PATTERNS.items():
        if match := pattern.match(view.path):
            ids = [parse_number(text) for text in match.groups()]
            if None not in ids:
                return page(view, *ids)
    raise NotFound("No such page.")


def build_view(request: Request, reader: Admin) -> View:
    """Build the view for a request."""
    root = get_root(request)
    cookies = request.cookies
    theme = cookies.get("harness_theme", "")
    return View(
        reader,
        TimeFormatter(datetime.now(UTC), parse_zone(cookies.get("harness_zone"))),
        request.url.path.removeprefix(root) or "/",
        {name: clean(value) for name, value in request.query_params.items()},
        root=root,
        theme=theme if theme in ("light", "dark") else "",
        shortcuts=cookies.get("harness_shortcuts") != "off",
        can_sign_out=request.app.state.access.cookie in cookies,
        is_refresh=request.headers.get(SCRIPT_HEADER) == "refresh",
    )


def show(request: Request, reader: CurrentAdmin) -> Response:
    """Render a page. A refresh audits only the reads that its earlier renderings have not."""
    view = build_view(request, reader)
    if view.path == "/" and view.may("audit") and not view.may("view"):
        return RedirectResponse(f"{view.root}/audit", status_code=303)
    view.notice = _find_notice(view)
    audited = request.app.state.access.get_audited(reader.identity, view.here.url)
    reader.audited = set(audited) if view.is_refresh else set()
    shown = build_page(view)
    audited |= reader.audited  # only now have their entries committed
    if len(audited) > MAX_AUDITED:
        audited.clear()
    return HTMLResponse(view.render(shown), shown.status)


def _find_notice(view: View) -> Notice | None:
    """Return the notice that `told` names: a standard one, or the stored result of the user's own form."""
    told = view.query.get("told", "")
    if notice := NOTICES.get(told):
        return replace(notice, rest=notice.rest.format(noun=view.noun))
    stored = _find_result(view.reader, told) or {}
    return Notice(**stored["notice"]) if "notice" in stored else None


# -- forms -------------------------------------------------------------------------------------------------------------

#: Notices shown after an action, by the URL's `told` parameter. The page changes, so they name no state.
NOTICES = {
    "replayed": Notice("Replayed. This page shows the result."),
    "replaying": Notice("Replayed the selection, oldest first."),
    "resolved": Notice("The job had already succeeded. The dead letter is closed.", "Nothing was sent.", "green"),
    "changed": Notice("A new {noun} with these arguments was sent. This dead letter is closed."),
    "discarded": Notice("Discarded. The {noun} will not run."),
    "discarding": Notice("Discarded. These {noun}s will not run."),
    "noted": Notice("Note added."),
    "muted": Notice("Muted. Its dead letters stay open."),
    "unmuted": Notice("Unmuted."),
    "now": Notice("Made due."),
    "postponed": Notice("Postponed. This did not use an attempt."),
    "cancelled": Notice("Cancelled. The {noun} becomes a dead letter, which can be replayed."),
    "requested": Notice("The job was asked to stop. It may still finish, and this page will show its outcome."),
    "too_late": Notice("The {noun} had already finished.", "Too late.", "amber"),
    "terminated": Notice("Terminated. Lists may show it for a few more seconds."),
    "paused": Notice("Paused. New work will wait."),
    "unknown-queue": Notice("The app has no queue of this name. Check the spelling.", "Paused.", "amber"),
    "overridden": Notice("Overridden. It applies from the next start."),
    "reset": Notice("Reset. The limit's own numbers apply again."),
    "run": Notice("Sent. The schedule is unchanged."),
    "drained": Notice("The worker has stopped consuming. It shows that in its next report."),
    "undrained": Notice("The worker is consuming again. It shows that in its next report."),
    "resumed": Notice("Resumed. That releases the work that nothing else holds."),
}


async def _form(request: Request) -> FormData:
    return await request.form()


Sent = Annotated[FormData, Depends(_form)]


def submit(request: Request, reader: CurrentAdmin, form: Sent) -> Response:
    """Run a form's action and redirect. If it is rejected, show why and keep the input."""
    view = build_view(request, reader)
    given = {name: clean(value) for name, value in form.items() if isinstance(value, str)}
    if len(request.query_params.multi_items()) > len(view.query):
        raise UsageError("A query parameter is repeated. Nothing was done.")
    once = given.get("once", "")[:100]
    if (kept := _find_result(reader, once)) is not None:
        return _redirect(view, kept)
    try:
        done = forms.submit(view, given, [value for value in form.getlist("id") if isinstance(value, str)])
    except (Refused, InvalidPayload) as error:
        view.notice = forms.rejection(view, error)
        view.given = given
        view.query = {**view.query, "do": given.get("act", "").replace("review", "change")}  # keep the form open
        shown = build_page(view)
        return HTMLResponse(view.render(replace(shown, is_live=shown.is_live and not view.chosen)), 409)
    if isinstance(done, Rendering):  # no address leads to it
        return HTMLResponse(view.render(replace(done, is_live=False)))
    result: dict[str, Any]
    if isinstance(done, Notice):
        once = once or secrets.token_urlsafe(12)
        result = {"told": once, "notice": asdict(done)}
    else:
        name, _, number = done.partition("=")
        result = {name: number} if number else {"told": done}
    if once:
        with suppress(IntegrityError), reader.begin() as session:
            Responses(reader).keep(session, once, b"", result)
    return _redirect(view, result)


def _redirect(view: View, result: dict[str, Any]) -> Response:
    return RedirectResponse(view.link(**result | {"notice": None}), status_code=303)


def _find_result(reader: Admin, once: str) -> dict[str, Any] | None:
    """Return the result of the form with this token, if it was submitted."""
    found = Responses(reader).find(once) if once else None
    return None if found is None else dict(found[1])


for _path in PAGES:
    router.add_api_route(_path, show, methods=["GET"])
for _path in forms.HANDLERS:
    router.add_api_route(_path.replace("{id}", "{number:int}"), submit, methods=["POST"])


# -- preferences -------------------------------------------------------------------------------------------------------


def _save_preference(
    name: str, values: tuple[str, ...], request: Request, reader: CurrentAdmin, form: Sent
) -> Response:
    """Store a preference in a cookie and redirect back."""
    root = get_root(request)
    response = RedirectResponse(find_return_url(request, str(form.get("back", ""))), status_code=303)
    if (value := str(form.get(name, ""))) in values:
        response.set_cookie(f"harness_{name}", value, max_age=YEAR, path=f"{root}/", samesite="lax", httponly=True)
    return response


@router.post("/theme")
def save_theme(request: Request, reader: CurrentAdmin, form: Sent) -> Response:
    return _save_preference("theme", ("light", "dark"), request, reader, form)


@router.post("/shortcuts")
def save_shortcuts(request: Request, reader: CurrentAdmin, form: Sent) -> Response:
    return _save_preference("shortcuts", ("on", "off"), request, reader, form)


@router.get("/static/{name}")
def static(name: str) -> Response:
    """Serve a static file, cacheable for a day."""
    if name not in FILES:
        raise NotFound("No such file.")
    return FileResponse(STATIC / name, media_type=FILES[name], headers={"Cache-Control": "public, max-age=86400"})
