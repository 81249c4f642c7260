"""`relay`, `receive`, `watch`, `metrics` and `dev`: what runs in the foreground until it is told to end."""

import signal
import threading
from importlib.util import find_spec
from pathlib import Path

import click

from harness.app import Harness
from harness.cli.terminal import EXIT_CODES, OK, PARTLY, current_harness, refuse
from harness.db.errors import DatabaseUnavailable
from harness.dev.supervisor import run
from harness.sources import receiver
from harness.sources.source import chosen_sources
from harness.sources.webhooks import Http
from harness.watch.watch import run_watch
from harness.worker.sidecars import run_relay

LEVELS = click.Choice(["debug", "info", "warning", "error"], case_sensitive=False)


@click.command(epilog=EXIT_CODES)
@click.option("--loglevel", type=LEVELS, default="info", show_default=True)
def relay(loglevel: str) -> None:
    """Send what is due in the inbox to the broker, in the foreground.

    Each worker starts such a relay as its child. Run it alone where the workers have harness_relay = "off"; any number
    may run at once. SIGTERM or Ctrl-C ends it.
    """
    harness = current_harness()
    harness.app.log.setup(loglevel=loglevel.upper(), redirect_stdouts=False)
    # The jobs' own options count here, too: max_in_flight.
    harness.app.loader.import_default_modules()
    _needs_tables(harness)
    click.echo(f"relaying the jobs of service {harness.settings.service!r}; Ctrl-C or SIGTERM ends it", err=True)
    run_relay(harness)


@click.command(epilog=EXIT_CODES)
@click.option(
    "--source", "sources", multiple=True, metavar="NAME", help="Only of this source. May be given several times."
)
@click.option("--http", is_flag=True, help="Answer the requests of the sources that are webhooks, and read no others.")
@click.option("--host", default="127.0.0.1", show_default=True, help="With --http: the address; 0.0.0.0 for all.")
@click.option(
    "--port", type=click.IntRange(0, 65_535), default=8080, show_default=True, help="With --http; 0 takes a free one."
)
@click.option("--loglevel", type=LEVELS, default="info", show_default=True)
def receive(sources: tuple[str, ...], http: bool, host: str, port: int, loglevel: str) -> None:
    """Take messages of others into the inbox, in the foreground: from all sources that the app declares.

    Each message is stored, then acknowledged. Each worker starts such a receiver as its child. Run it alone where the
    workers have harness_receive = "off"; any number may run at once. The line "receive: ready" says that it takes
    messages. SIGTERM or Ctrl-C ends it, after it has stored what it has in hand.

    Webhooks are taken in by a server of their own, with --http; no worker starts one.
    """
    harness = current_harness()
    harness.app.loader.import_default_modules()
    harness.app.log.setup(loglevel=loglevel.upper(), redirect_stdouts=False)
    chosen = chosen_sources(harness, sources)
    webhooks = [source.name for source in chosen if isinstance(source.origin, Http)]
    if http and not webhooks:
        refuse('None of these sources is a webhook: harness.source("name", Http(path=…, verify=…), job=…).')
    if http and find_spec("uvicorn") is None:
        refuse("uvicorn is not installed. It comes with an extra: pip install 'celery-job-harness[http]'")
    _needs_tables(harness)
    click.echo(f"receiving for service {harness.settings.service!r}; Ctrl-C or SIGTERM ends it", err=True)
    if not http:
        if webhooks:
            click.echo(f"not answered here, but by a server with --http: {', '.join(webhooks)}", err=True)
        receiver.run_receiver(harness, sources)
        return
    from harness.sources.server import serve  # what the extra brings

    try:
        serve(harness, sources, host, port)
    except OSError as error:
        refuse(f"Nobody can be answered at {host}, port {port}: {error}. Choose another --port or --host.")


@click.command(epilog=EXIT_CODES)
@click.option("--loglevel", type=LEVELS, default="info", show_default=True)
def watch(loglevel: str) -> None:
    """Do what can wait, in the foreground: seal the audit log.

    Each worker starts such a process as its child. Run it alone where the workers have harness_watch = "off"; any
    number may run at once. SIGTERM or Ctrl-C ends it.
    """
    harness = current_harness()
    harness.app.log.setup(loglevel=loglevel.upper(), redirect_stdouts=False)
    harness.app.loader.import_default_modules()
    _needs_tables(harness)
    click.echo(f"watching service {harness.settings.service!r}; Ctrl-C or SIGTERM ends it", err=True)
    run_watch(harness)


@click.command(epilog=EXIT_CODES)
@click.option("--port", type=click.IntRange(0, 65_535), help="Answer HTTP requests at this port; 0 takes a free one.")
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="The address to answer at; 0.0.0.0 for all. Whoever reaches it can read the metrics.",
)
@click.option("--openmetrics", is_flag=True, help="Print OpenMetrics. Over HTTP, the one who asks chooses the format.")
@click.pass_context
def metrics(ctx: click.Context, port: int | None, host: str, openmetrics: bool) -> None:
    """Write the metrics of the service's tables and queues, for Prometheus.

    Without --port they are printed once. With it they are read anew for each request, in the foreground, until SIGTERM
    or Ctrl-C. One such process is enough for a service, whatever the number of its workers. A server that does not
    answer is left out, and harness_scrape_success says so. docs/reference/metrics.md has the list.
    """
    harness = current_harness()
    if find_spec("prometheus_client") is None:
        refuse("prometheus_client is not installed. It comes with an extra: pip install 'celery-job-harness[metrics]'")
    from harness.watch.metrics import ServiceMetrics, exposition, start_server  # what the extra brings

    harness.app.loader.import_default_modules()
    _needs_tables(harness, "its metrics are left out")
    service = ServiceMetrics(harness)
    if port is None:
        click.echo(exposition(service, openmetrics=openmetrics), nl=False)
        ctx.exit(PARTLY if service.failing else OK)
    harness.app.log.setup(loglevel="WARNING", redirect_stdouts=False)
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    try:
        server = start_server(service, host, port)
    except OSError as error:
        refuse(f"Nobody can be answered at {host}, port {port}: {error}. Choose another --port or --host.")
    at = f"http://{f'[{host}]' if ':' in host else host}:{server.server_port}/metrics"
    click.echo(f"metrics of service {harness.settings.service!r} at {at}; Ctrl-C or SIGTERM ends it", err=True)
    stop.wait()
    server.shutdown()


def _needs_tables(harness: Harness, then: str = "waiting for it") -> None:
    """What serves a database that is away goes on without it, but not with one that has no tables."""
    try:
        with harness.database.begin("cli") as session:
            harness.store.inbox.waiting(session, harness.settings.service)
    except DatabaseUnavailable as error:
        click.echo(f"PostgreSQL is away, {then}: {error}", err=True)


@click.command(epilog=EXIT_CODES)
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path(".harness"),
    show_default=True,
    help="Folder of the embedded servers' data.",
)
@click.option("--concurrency", type=click.IntRange(1), default=2, show_default=True, help="Processes of the worker.")
@click.option("--console/--no-console", default=None, help="Start the console.  [default: if it is installed]")
@click.option("--flower/--no-flower", default=None, help="Start Flower.  [default: if it is installed]")
@click.option(
    "--configured",
    is_flag=True,
    help="Use the servers that the environment or the app's configuration names. Tables are made there, or migrated.",
)
@click.pass_context
def dev(
    ctx: click.Context, data: Path, concurrency: int, console: bool | None, flower: bool | None, configured: bool
) -> None:
    """Run all that the app needs: PostgreSQL, a broker, worker, relay, beat, console and Flower.

    For development, in the foreground; one Ctrl-C stops all. The servers come with the extra
    celery-job-harness[dev-server], and no configured one is touched. With --configured, each server that is configured
    is used instead: its database is migrated, and the messages that wait in its queues are worked on.
    """
    name = ctx.find_root().params.get("app")
    if not isinstance(name, str):
        raise click.UsageError("Which app? Name its module: celery -A yourapp harness dev")
    status = run(name, data=data, pool_size=concurrency, console=console, flower=flower, on_configured=configured)
    ctx.exit(status)
