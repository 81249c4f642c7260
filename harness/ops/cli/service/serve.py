"""The commands that run a process of a service or probe it: `relay`, `receive`, `watch`, `metrics` and `health`."""

from collections.abc import Callable
from dataclasses import asdict
from importlib.util import find_spec

import click

from harness.brokers.postgresql import is_postgresql
from harness.ops.cli.options import choice, json_option, reject_options
from harness.ops.cli.output import echo, write_json
from harness.ops.cli.terminal import EXIT_CODES, FAILED, OK, PARTIAL, current_harness, exit_with, fail
from harness.runtime import Runtime
lazy from harness.db.errors import DatabaseUnavailable, SchemaOutdated
lazy from harness.features.sources.receiver import run_receiver
lazy from harness.features.sources.source import chosen_sources
lazy from harness.features.sources.webhooks import Http
lazy from harness.ops.metrics.health import check_health, find_stopped_work
lazy from harness.ops.watch import run_watch
lazy from harness.store.monitoring.heartbeats import RELAY
lazy from harness.worker.sidecars.process import stop_on_signals
lazy from harness.worker.sidecars.relay import run_relay

loglevel_option = click.option(
    "--loglevel", type=choice(["debug", "info", "warning", "error"]), default="info", show_default=True
)


@click.command(epilog=EXIT_CODES)
@loglevel_option
def relay(loglevel: str) -> None:
    """Publish due inbox rows to the broker.

    Elected workers start a relay unless harness_relay = "off". Any number can run concurrently. Runs until SIGTERM or
    Ctrl-C.
    """
    _run_process(run_relay, "relaying the jobs of", loglevel)


@click.command(epilog=EXIT_CODES)
@click.option("--source", "sources", multiple=True, metavar="NAME", help="Filter by source. Repeatable.")
@click.option("--http", is_flag=True, help="Serve the webhook sources only.")
@click.option("--host", default="127.0.0.1", show_default=True, help="With --http: the address; 0.0.0.0 for all.")
@click.option(
    "--port", type=click.IntRange(0, 65_535), default=8080, show_default=True, help="The --http port; 0 picks any."
)
@loglevel_option
def receive(sources: tuple[str, ...], http: bool, host: str, port: int, loglevel: str) -> None:
    """Ingest messages from the app's sources.

    Each message is stored, then acknowledged. Elected workers start a receiver unless harness_receive = "off", and
    any number can run concurrently. On SIGTERM or Ctrl-C it stores the messages it holds and exits. It logs "receive:
    ready" once it is consuming.

    Webhooks need a separate process with --http.
    """
    if not http:
        reject_options("--host", "--port", why="without --http")
    harness = current_harness()
    harness.app.loader.import_default_modules()
    harness.app.log.setup(loglevel=loglevel.upper(), redirect_stdouts=False)
    chosen = chosen_sources(harness, sources)
    webhooks = [source.name for source in chosen if isinstance(source.origin, Http)]
    if http and not webhooks:
        fail('None of these sources is a webhook: harness.source("name", Http(path=…, verify=…), job=…).')
    if http and find_spec("uvicorn") is None:
        fail("uvicorn is not installed. Install it: pip install 'uvicorn>=0.27'")
    _require_tables(harness)
    run = run_receiver  # imported before the announcement, because only this function handles the signals
    click.echo(f"receiving for service {harness.settings.service!r}; stop with Ctrl-C or SIGTERM", err=True)
    if not http:
        if webhooks:
            click.echo(f"these webhooks need a separate process with --http: {', '.join(webhooks)}", err=True)
        run(harness, sources)
        return
    from harness.features.sources.server import serve  # requires the extra

    try:
        serve(harness, sources, host, port)
    except OSError as error:
        fail(f"Cannot listen on {host}, port {port}: {error}. Choose another --port or --host.")


@click.command(epilog=EXIT_CODES)
@loglevel_option
def watch(loglevel: str) -> None:
    """Run alerting, bulk operations and audit sealing.

    An elected worker already does this work, unless harness_watch = "off". Any number can run concurrently. Runs until
    SIGTERM or Ctrl-C.
    """
    _run_process(run_watch, "watching", loglevel)


def _run_process(run: Callable[[Runtime], object], doing: str, loglevel: str) -> None:
    harness = current_harness()
    harness.app.log.setup(loglevel=loglevel.upper(), redirect_stdouts=False)
    harness.app.loader.import_default_modules()  # the relay needs the jobs' max_in_flight options
    _require_tables(harness)
    click.echo(f"{doing} service {harness.settings.service!r}; stop with Ctrl-C or SIGTERM", err=True)
    run(harness)


@click.command(epilog=EXIT_CODES)
@click.option("--port", type=click.IntRange(0, 65_535), help="Serve HTTP on this port; 0 picks a free port.")
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    help="The address to bind; 0.0.0.0 for all. There is no authentication.",
)
@click.option("--openmetrics", is_flag=True, help="Print OpenMetrics. Over HTTP, the client chooses the format.")
def metrics(port: int | None, host: str, openmetrics: bool) -> None:
    """Print or serve Prometheus metrics.

    With --port, serves them until SIGTERM or Ctrl-C. One process per service is enough. Metrics of an unavailable
    server are omitted, as harness_scrape_success shows.
    """
    if port is None:
        reject_options("--host", why="without --port")
    else:
        reject_options("--openmetrics", why="with --port, where the client chooses the format")
    harness = current_harness()
    if find_spec("prometheus_client") is None:
        fail("prometheus_client is not installed. Install it: pip install 'prometheus-client>=0.20'")
    from harness.ops.metrics.collector import ServiceMetrics, exposition, start_server  # requires the extra

    harness.app.loader.import_default_modules()
    _require_tables(harness, "omitting its metrics")
    service = ServiceMetrics(harness)
    if port is None:
        click.echo(exposition(service, openmetrics=openmetrics), nl=False)
        exit_with(PARTIAL if service.failing else OK)
    harness.app.log.setup(loglevel="WARNING", redirect_stdouts=False)
    stop = stop_on_signals()
    try:
        server = start_server(service, host, port)
    except OSError as error:
        fail(f"Cannot listen on {host}, port {port}: {error}. Choose another --port or --host.")
    at = f"http://{f'[{host}]' if ':' in host else host}:{server.server_port}/metrics"
    click.echo(f"metrics of service {harness.settings.service!r} at {at}; stop with Ctrl-C or SIGTERM", err=True)
    stop.wait()
    server.shutdown()


@click.command(epilog="Exit codes: 0 healthy; 1 unhealthy; 2 usage error.")
@click.option("--strict", is_flag=True, help="Also exit with 1 on warnings.")
@json_option
@click.pass_context
def health(ctx: click.Context, strict: bool, as_json: bool) -> None:
    """Check that the service can run jobs now.

    Covers the database, tables, relay, receivers, alert loop, broker and messages that it does not accept. It takes a
    few seconds if a server is down. For container probes, use /live and /ready on harness_metrics_port.

    It also warns of stopped work, such as a hung job or a missing worker, while its alert is open.
    """
    harness = current_harness()
    parts = check_health(harness)
    can_query = any(part.name == "tables" and part.well for part in parts)
    warnings = find_stopped_work(harness) if can_query else []
    well = all(part.well for part in parts) and not (strict and warnings)
    if as_json:
        write_json({"ok": well, "parts": [asdict(part) for part in parts], "warnings": [*map(asdict, warnings)]})
    else:
        style = ctx.obj.style
        # Missing workers come first, because they explain a failing relay or receiver.
        for part in sorted([*parts, *warnings], key=lambda each: each.name != "silent"):
            if part in warnings:
                mark = style("WARN", fg="yellow", bold=True)
            else:
                mark = style("ok  ", fg="green") if part.well else style("FAIL", fg="red", bold=True)
            click.echo(f"{mark}  ", nl=False)
            # On harness://, the workers write the relay's heartbeat.
            is_upkeep = part.name == RELAY and is_postgresql(harness.app.conf)
            echo(f"{'queue upkeep' if is_upkeep else part.name}: {part.text}")
    exit_with(OK if well else FAILED)


def _require_tables(harness: Runtime, then: str = "waiting for it") -> None:
    """Fail if the tables are missing or too old, but only warn if PostgreSQL is unavailable."""
    try:
        with harness.database.begin("cli") as session:
            harness.store.inbox.waiting(session, harness.settings.service)
    except SchemaOutdated:
        raise
    except DatabaseUnavailable as error:
        click.echo(f"PostgreSQL is unavailable, {then}: {error}", err=True)
