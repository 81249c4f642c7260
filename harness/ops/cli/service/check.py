"""The `check` and `health` commands."""

import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import click

from harness.brokers.postgresql import is_postgresql
from harness.core.text import masked
from harness.ops.checks.finding import Finding, Severity
from harness.ops.checks.run import CHECKS, diagnose
from harness.ops.cli.options import json_option
from harness.ops.cli.output import echo, pluralize, width, write_json
from harness.ops.cli.terminal import FAILED, OK, current_harness
from harness.ops.metrics.health import check_health, find_stopped_work
from harness.store.monitoring.heartbeats import RELAY

_CODES = "Exit codes: 0 success; 1 a guarantee is broken, a server is unreachable or a check crashed; 2 usage error."
#: A command ends at a backquote or a line end. Its spaces are protected from wrapping.
_COMMAND = re.compile(r"(?:celery -A|python (?:-m )?\S+ harness) [^`\n]+")
_GLUE = "\x00"
_COLOURS = {Severity.broken: "red", Severity.warning: "yellow", Severity.unknown: "magenta"}
#: Summary labels, in display order.
_COUNTED = {
    Severity.broken: "broken",
    Severity.warning: "warnings",
    Severity.unknown: "unknown",
    Severity.corrected: "corrected",
    Severity.accepted: "accepted",
    Severity.ok: "ok",
}


@click.command(epilog=_CODES)
@click.option(
    "--accept",
    metavar="NAME",
    multiple=True,
    type=click.Choice(list(CHECKS)),
    help="Show this check's finding without failing. Repeatable.",
)
@click.option("--strict", is_flag=True, help="Also exit with 1 on warnings.")
@click.option(
    "--management",
    metavar="URL",
    envvar="HARNESS_RABBITMQ_MANAGEMENT",
    help="RabbitMQ's management API, for reading queue policies. Include user:password@ if they differ from "
    "the broker's.  [default: port 15672 of the broker's host, with TLS 15671]",
)
@click.option("--verbose", is_flag=True, help="Also name the checks that have passed.")
@json_option
@click.pass_context
def check(
    ctx: click.Context,
    accept: tuple[str, ...],
    strict: bool,
    management: str | None,
    as_json: bool,
    verbose: bool = False,
) -> None:
    """Check the configuration for unsafe settings.

    Inspects the settings, jobs, PostgreSQL and the broker without changing anything. Workers run the cheap checks at
    startup and exit if a guarantee is broken.
    """
    harness = current_harness()
    harness.app.loader.import_default_modules()
    findings = diagnose(harness, management, accept)
    bad = (Severity.broken, Severity.warning) if strict else (Severity.broken,)
    failed = any(finding.verdict in bad or finding.crashed for finding in findings)
    if as_json:
        write_json(_json(findings, failed))
    else:
        _write(findings, verbose)
    ctx.exit(FAILED if failed else OK)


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
    ctx.exit(OK if well else FAILED)


def _json(findings: Sequence[Finding], failed: bool) -> dict[str, Any]:
    counts = Counter(str(finding.verdict) for finding in findings)
    rows = [
        {key: masked(value) if isinstance(value, str) else value for key, value in asdict(f).items()} for f in findings
    ]
    return {"ok": not failed, "counts": dict(counts), "findings": rows}


def _write(findings: Sequence[Finding], verbose: bool = False) -> None:
    """Print problems worst first, then summarise the passed and skipped checks."""
    skipped: dict[str, list[str]] = defaultdict(list)
    for finding in findings:
        if finding.verdict is Severity.unknown and not finding.do:
            skipped[finding.what].append(finding.name)
        elif finding.verdict is not Severity.ok:
            _paragraph(finding)
    well = [finding for finding in findings if finding.verdict is Severity.ok]
    for finding in well:
        if finding.what:
            _wrapped(f"{finding.name}: {finding.what}")
    for why, names in skipped.items():
        _wrapped(f"{why} ({', '.join(names)})")
    if verbose and (silent := [finding.name for finding in well if not finding.what]):
        _wrapped("ok: " + ", ".join(silent))
    counts = Counter(finding.verdict for finding in findings)
    totals = [_counted(counts[verdict], word) for verdict, word in _COUNTED.items() if counts[verdict]]
    _wrapped(f"{pluralize(len(findings), 'check')}: {', '.join(totals)}")


def _paragraph(finding: Finding) -> None:
    style = click.get_current_context().obj.style
    colour = _COLOURS.get(finding.verdict, "cyan")
    click.echo(f"{style(finding.verdict.upper(), fg=colour, bold=True)}  {style(finding.name, bold=True)}")
    for text in (finding.what, finding.means, finding.do and f"→ {finding.do}"):
        if text:
            _wrapped(text, indent="  ")
    click.echo()


def _wrapped(text: str, indent: str = "") -> None:
    """Print wrapped text, keeping each command on one line."""
    whole = _COMMAND.sub(lambda found: found[0].replace(" ", _GLUE), masked(text))
    for part in whole.splitlines():
        lines = textwrap.wrap(
            part,
            width(100),
            initial_indent=indent,
            subsequent_indent=indent,
            break_on_hyphens=False,
            break_long_words=False,
        )
        echo("\n".join(lines).replace(_GLUE, " "))


def _counted(count: int, word: str) -> str:
    return f"{count} {word.removesuffix('s') if count == 1 else word}"
