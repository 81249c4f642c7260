"""The `check` command."""

import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import click

from harness.core.text import masked
from harness.ops.checks.finding import Finding, Severity
from harness.ops.checks.run import CHECKS, diagnose
from harness.ops.cli.options import json_option
from harness.ops.cli.output import echo, pluralize, width, write_json
from harness.ops.cli.terminal import FAILED, OK, current_harness, exit_with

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
def check(accept: tuple[str, ...], strict: bool, management: str | None, as_json: bool, verbose: bool) -> None:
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
    exit_with(FAILED if failed else OK)


def _json(findings: Sequence[Finding], failed: bool) -> dict[str, Any]:
    counts = Counter(str(finding.verdict) for finding in findings)
    rows = [
        {key: masked(value) if isinstance(value, str) else value for key, value in asdict(f).items()} for f in findings
    ]
    return {"ok": not failed, "counts": dict(counts), "findings": rows}


def _write(findings: Sequence[Finding], verbose: bool) -> None:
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
    wrapper = textwrap.TextWrapper(width(100), break_on_hyphens=False, break_long_words=False)
    wrapper.initial_indent = wrapper.subsequent_indent = indent
    for part in whole.splitlines():
        echo(wrapper.fill(part).replace(_GLUE, " "))


def _counted(count: int, word: str) -> str:
    return f"{count} {word.removesuffix('s') if count == 1 else word}"
