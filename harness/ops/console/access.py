"""Authenticate requests by bearer token, `harness_console_identify`, a trusted proxy's headers or a session.

A session starts with a token, or with the one-time link that `harness console` prints.
"""

import inspect
import secrets
import threading
import time
from collections import defaultdict, deque
from collections.abc import Hashable, Mapping
from functools import lru_cache
from hashlib import sha256
from ipaddress import ip_address, ip_network
from typing import Annotated, Any, NoReturn
from urllib.parse import urlsplit

from anyio import from_thread
from fastapi import APIRouter, Depends, Form, Request
from fastapi.responses import RedirectResponse, Response

from harness.core.django_connections import call_reconnecting_django
from harness.core.errors import ConfigError, HarnessError
from harness.core.forks import PerProcess
from harness.ops.access.identity import Identity, Permission
from harness.ops.access.queries import NO_TOKEN, Token, Tokens
from harness.ops.admin import Admin
from harness.ops.cache import QueryCache
from harness.ops.console.view import HTMLResponse, plain_page
from harness.runtime import Runtime

#: Session lifetime in seconds.
SESSION = 12 * 3600.0
#: Invalid credentials allowed per address, and the window in seconds.
MAX_INVALID = 10
THROTTLE_WINDOW = 60.0
#: Size of the console's connection pool.
CONNECTIONS = 8
#: The methods that change nothing.
SAFE = ("GET", "HEAD", "OPTIONS")
#: Maximum number of open pages whose audited reads are remembered.
MAX_OPEN_PAGES = 500
#: Marks the requests of a page's script, which reports an ended session itself.
SCRIPT_HEADER = "x-harness-console"
_LOOPBACK_NAMES = ("localhost", "127.0.0.1", "[::1]")


class Unauthenticated(HarnessError):
    """The request is not authenticated."""


class TooManyAttempts(HarnessError):
    """An address has sent too many invalid credentials."""


class CrossSite(HarnessError):
    """A browser has sent the request from another site."""


class Access:
    """The authentication state of one console."""

    def __init__(self, harness: Runtime) -> None:
        self.harness = harness
        settings = harness.settings
        self.service = settings.service
        self.tokens = harness.store.get(Tokens)
        self.database = harness.database.clone(pool_size=CONNECTIONS)
        self.cookie = f"harness_{sha256(self.service.encode()).hexdigest()[:8]}"
        try:
            self.proxies = [ip_network(address) for address in settings.console_proxies]
        except ValueError as error:
            raise ConfigError(
                f"harness_console_proxies: {error}. Write addresses like 10.0.0.5 or 10.1.0.0/16."
            ) from None
        self.groups = {name: _group(name, given) for name, given in settings.console_groups.items()}
        self.cache = QueryCache()
        #: Returns the reads that this process has audited for an identity and the address of a page.
        self.get_audited = lru_cache(MAX_OPEN_PAGES)(lambda identity, url: set[Hashable]())
        self._links: dict[str, Identity] = {}
        self._failures: dict[str, deque[float]] = defaultdict(deque)
        self._lock = PerProcess(threading.Lock)

    @property
    def is_configured(self) -> bool:
        """Whether users can sign in without a one-time link."""
        if self.harness.settings.console_identify is not None or self.proxies:
            return True
        with self.database.begin("console") as session:
            return bool(self.tokens.all(session, self.service))

    def identify(self, request: Request) -> Identity:
        """Return the caller's identity. Raises Unauthenticated, TooManyAttempts, CrossSite or DatabaseUnavailable.

        A bearer token that is not ours grants nothing and rules nothing out, because a proxy may forward its own.
        """
        bearer = read_bearer(request)
        if bearer is not None and (token := self._find(bearer, is_session=False)) is not None:
            return _identity(token)
        if is_forged(request):
            raise CrossSite
        if (hook := self.harness.settings.console_identify) is not None:
            found = call_reconnecting_django(hook, request)
            if inspect.isawaitable(found):
                found = from_thread.run(_await, found)
            if isinstance(found, Identity):
                return found
        if (found := self._from_proxy(request)) is not None:
            return found
        if secret := request.cookies.get(self.cookie, ""):
            if (session := self._find(secret, is_session=True)) is not None:
                return _identity(session)
            if bearer is None:
                raise Unauthenticated("This session has ended.")
        if bearer is not None:
            self._reject_token(request)
        raise Unauthenticated("Sign in, or send a bearer token.")

    def sign_in(self, request: Request, secret: str) -> str:
        """Open a session with a token and return the session's secret."""
        token = self._find(secret.strip(), is_session=False) or self._reject_token(request)
        return self._open(_identity(token), token.id)

    def link(self, name: str) -> str:
        """Return the secret of a one-time link that signs in `name` with every permission."""
        secret = secrets.token_urlsafe(32)
        self._links[secret] = Identity.superuser(name)
        return secret

    def follow(self, request: Request, secret: str) -> str:
        """Open a session with a one-time link and return the session's secret."""
        identity = self._links.pop(secret, None)
        if identity is None:
            self._record_failure(request)
            raise Unauthenticated("This link was already used or has expired. Restart the console for a new one.")
        return self._open(identity, NO_TOKEN)

    def sign_out(self, request: Request) -> None:
        with self.database.begin("console") as session:
            self.tokens.end(session, self.service, request.cookies.get(self.cookie, ""))

    def _open(self, identity: Identity, token_id: int) -> str:
        with self.database.begin("console") as session:
            return self.tokens.create(
                session,
                self.service,
                identity.name,
                permissions=identity.permissions,
                tenants=identity.tenants,
                clearance=identity.clearance,
                lasts=SESSION,
                session_of=token_id,
            )

    def _find(self, secret: str, *, is_session: bool) -> Token | None:
        with self.database.autocommit("console") as sql:
            return self.tokens.find(sql, self.service, secret, is_session=is_session)

    def _reject_token(self, request: Request) -> NoReturn:
        self._record_failure(request)
        raise Unauthenticated("The token is unknown, expired or revoked.")

    def _from_proxy(self, request: Request) -> Identity | None:
        """Return the identity in a trusted proxy's headers. They are ignored from any other address."""
        if not self.proxies or request.client is None:
            return None
        try:
            address = ip_address(request.client.host)
        except ValueError:
            return None
        name_header, groups_header = self.harness.settings.console_proxy_headers
        names = request.headers.getlist(name_header)
        if len(names) != 1 or not names[0].strip() or not any(address in proxy for proxy in self.proxies):
            return None
        lines = map(_read_utf8, request.headers.getlist(groups_header))
        named = {group.strip() for line in lines for group in line.split(",")}
        return Identity.combine(
            _read_utf8(names[0]).strip(), [self.groups[group] for group in sorted(named & self.groups.keys())]
        )

    def _record_failure(self, request: Request) -> None:
        """Throttle invalid credentials only. Valid ones always pass, because users behind a proxy share an address."""
        now = time.monotonic()
        with self._lock.get():
            if len(self._failures) > 10_000:
                self._failures.clear()
            failures = self._failures[request.client.host if request.client else ""]
            while failures and failures[0] < now - THROTTLE_WINDOW:
                failures.popleft()
            if len(failures) >= MAX_INVALID:
                raise TooManyAttempts("Too many invalid tokens from this address. Valid tokens still work.")
            failures.append(now)


def read_bearer(request: Request) -> str | None:
    """Return the request's bearer token, if it has one."""
    scheme, _, secret = request.headers.get("authorization", "").partition(" ")
    return secret.strip() if scheme.lower() == "bearer" else None


def is_forged(request: Request) -> bool:
    """Return whether a browser sent this change from another site. API clients send no origin."""
    if request.method in SAFE:
        return False
    if (site := request.headers.get("sec-fetch-site")) is not None:
        return site not in ("same-origin", "none")
    origin = request.headers.get("origin")
    return origin is not None and urlsplit(origin).netloc != request.headers.get("host")


def _read_utf8(header: str) -> str:
    """Decode a header again. Starlette reads it as Latin-1, but most proxies send UTF-8."""
    try:
        return header.encode("latin-1").decode()
    except UnicodeDecodeError:
        return header


async def _await(found: Any) -> Any:
    return await found


def _identity(token: Token) -> Identity:
    known = frozenset(Permission(name) for name in token.permissions if name in Permission.__members__)
    return Identity(token.name, known, None if token.tenants is None else frozenset(token.tenants), token.clearance)


def _group(name: str, given: Any) -> Identity:
    """Parse an entry of `harness_console_groups`. Raises ConfigError."""
    try:
        if not isinstance(given, Mapping):
            raise TypeError(f"expected a dict, got {given!r}")
        more = dict(given)
        permissions = frozenset(Permission(each) for each in more.pop("permissions", ()))
        tenants = more.pop("tenants", ())
        clearance = int(more.pop("clearance", 0))
        if more or isinstance(tenants, str):
            raise ValueError(f"{', '.join(more) or 'tenants'} is invalid")
    except (TypeError, ValueError) as error:
        raise ConfigError(
            f"harness_console_groups[{name!r}]: {error}. Expected a dict with permissions ({', '.join(Permission)}), "
            "tenants (a list, or None for all) and clearance (0 to 3)."
        ) from None
    return Identity(name, permissions, None if tenants is None else frozenset(tenants), clearance)


# -- dependencies -----------------------------------------------------------------------------------------------------


def identity(request: Request) -> Identity:
    """Provide the caller's identity as a dependency."""
    access: Access = request.app.state.access
    request.state.identity = who = access.identify(request)  # an error page offers only what the caller may open
    return who


CurrentIdentity = Annotated[Identity, Depends(identity)]


async def reader(request: Request, who: CurrentIdentity) -> Admin:
    """Provide the caller's `Admin` as a dependency. It never blocks, so it needs no thread."""
    access: Access = request.app.state.access
    return Admin(access.harness, who, access.database, access.cache)


CurrentAdmin = Annotated[Admin, Depends(reader)]


# -- signing in -------------------------------------------------------------------------------------------------------

router = APIRouter(include_in_schema=False)


@router.get("/sign-in")
def show_sign_in(request: Request, link: str = "", back: str = "") -> Response:
    """Show the sign-in form, or follow a one-time link."""
    if not link:
        return HTMLResponse(plain_page(get_root(request), "Sign in", "Enter your access token.", back=back))
    access: Access = request.app.state.access
    return _with_session(request, access.follow(request, link), back)


@router.post("/sign-in")
def sign_in(request: Request, token: Annotated[str, Form()], back: Annotated[str, Form()] = "") -> Response:
    access: Access = request.app.state.access
    request.state.back = back  # an error page shows the form again
    return _with_session(request, access.sign_in(request, token), back)


@router.post("/sign-out")
def sign_out(request: Request) -> Response:
    access: Access = request.app.state.access
    access.sign_out(request)
    response = RedirectResponse(f"{get_root(request)}/sign-in", status_code=303)
    response.delete_cookie(access.cookie, path=f"{get_root(request)}/")
    return response


def find_return_url(request: Request, back: str) -> str:
    """Return `back` if it is the address of one of the console's pages, and otherwise that of the overview."""
    root = f"{get_root(request)}/"
    path = back.partition("?")[0]
    is_page = path.startswith(root) and any(page.fullmatch(path[len(root) - 1 :]) for page in request.app.state.pages)
    return back if is_page and back.isprintable() else root


def _with_session(request: Request, secret: str, back: str) -> Response:
    access: Access = request.app.state.access
    response = RedirectResponse(find_return_url(request, back), status_code=303)
    # Browsers accept secure cookies only over HTTPS, which localhost does not use.
    is_local = request.url.scheme == "http" and request.headers.get("host", "").rsplit(":", 1)[0] in _LOOPBACK_NAMES
    response.set_cookie(
        access.cookie,
        secret,
        max_age=int(SESSION),
        path=f"{get_root(request)}/",
        secure=not is_local,
        httponly=True,
        samesite="lax",
    )
    return response


def get_root(request: Request) -> str:
    """Return the console's mount path, without a trailing slash."""
    return str(request.scope.get("root_path", "")).rstrip("/")
