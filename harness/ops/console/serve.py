"""Run the console as a standalone server."""

import gc
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import click
import uvicorn

from harness.core.errors import ConfigError
from harness.ops.console.app import create_app
from harness.runtime import Runtime

#: Seconds for which a thread may keep the GIL while another waits. A page waits for it again after each round trip, so
#: with Python's default of 5 ms, one that is being rendered can delay another by hundreds of milliseconds.
SWITCH_INTERVAL = 0.0005
#: Net allocations between collections. With Python's default, every few seconds a full one stops all pages for 30 ms.
COLLECT_AFTER = 10_000


def serve(harness: Runtime, host: str, port: int, owner: str | None) -> None:
    """Serve until SIGTERM or Ctrl-C.

    On a loopback address, `owner` gets a one-time link. Raises ConfigError if no sign-in method is available.
    """
    app = create_app(harness)
    access = app.state.access
    if owner is None and not access.is_configured:
        raise ConfigError(
            f"No sign-in method for {host}: no token exists, and neither harness_console_identify nor "
            "harness_console_proxies is set. Create a token first: celery -A yourapp harness console token create NAME"
        )
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    # asyncio sets TCP_NODELAY only if the protocol is explicit. Without it, a response can wait 40 ms for an ACK.
    listening = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listening.bind((host, port))
        listening.listen(128)  # connections queue until the server is ready
    except OSError as error:
        listening.close()
        raise ConfigError(f"Cannot listen on {host}, port {port}: {error}. Choose another.") from None
    at = f"http://{f'[{host}]' if ':' in host else host}:{listening.getsockname()[1]}/"
    click.echo(f"console of service {harness.settings.service!r} at {at}; stop with Ctrl-C or SIGTERM", err=True)
    if owner is not None:
        click.echo(f"sign in once with {at}sign-in?link={access.link(owner)}", err=True)
    # `proxy_headers` would let a header impersonate the trusted proxy, and an access log would record the link's
    # secret.
    config = uvicorn.Config(
        app,
        proxy_headers=False,
        access_log=False,
        server_header=False,
        log_level="warning",
        timeout_graceful_shutdown=5,
    )
    server = _ConsoleServer(config)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, server.handle_exit)
    gc.freeze()  # otherwise each full collection scans the imported application and stalls every request
    gc.set_threshold(COLLECT_AFTER)
    sys.setswitchinterval(SWITCH_INTERVAL)
    server.run(sockets=[listening])


class _ConsoleServer(uvicorn.Server):
    """Exit with code 0 on a signal, like the other commands. uvicorn would re-raise it."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield
