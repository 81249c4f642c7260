"""Translate command lines of earlier releases before Click parses them, which keeps them out of `--help`."""

import hashlib
from typing import Any

import click

from harness.core.failure import Reason
from harness.core.quoting import quote_positional
from harness.deprecated.names import CHECKS
from harness.ops.cli.inbox import list_waiting
from harness.ops.cli.job import job
from harness.ops.cli.show import waiting_json
from harness.ops.cli.terminal import NO_MATCH, current_admin, fail, json_option, may_read_payloads, write_json
from harness.store.inbox import InboxRow
from harness.store.waiting import JobFilter


class CheckName(click.Choice):  # type: ignore[type-arg,unused-ignore]
    """A choice of checks that also accepts their old names, without listing them."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return value if value in CHECKS else super().convert(value, param, ctx)


def translate(command: click.Command, args: list[str]) -> tuple[click.Command, list[str]]:
    """Return the command and arguments to run for `harness COMMAND ARGS`."""
    subcommands = command.commands if isinstance(command, click.Group) else {}
    match command.name, args:
        case "dead-letters", ["show", *rest]:
            return command, ["show", *_Line(subcommands["show"], rest).rename({"--tracebacks": "--full"})]
        case "dead-letters", ["discard", *rest]:
            return command, ["discard", *_translate_discard(_Line(subcommands["discard"], rest))]
        case "dev", _:
            line = _Line(command, args)
            if {"--embedded", "--configured"} <= line.values.keys():
                raise click.UsageError("Pass --embedded or --configured, not both.")
            return command, line.rename({"--embedded": None})
        case "inbox", _:
            words = _Line(command, args).positional
            if len(words) == 1 and words[0] not in subcommands:
                return inbox_job, args
    return command, args


class _Line:
    """A command line, split into options and positional arguments so that a value is never taken for an option."""

    def __init__(self, command: click.Command, args: list[str]) -> None:
        options = [param for param in command.params if isinstance(param, click.Option) and not param.is_flag]
        takes_value = {"--dead-reason", *(name for option in options for name in option.opts)}
        self.args = args
        self.positional: list[str] = []
        self.values: dict[str, str] = {}
        self._options: dict[int, str] = {}
        words = enumerate(args)
        for index, word in words:
            if word == "--":
                self.positional += args[index + 1 :]
                break
            if not word.startswith("-"):
                self.positional.append(word)
                continue
            name, _, value = word.partition("=")
            self._options[index] = name
            self.values[name] = next(words, (0, ""))[1] if word in takes_value else value

    def rename(self, names: dict[str, str | None]) -> list[str]:
        """Return the arguments with these options renamed. None removes a flag."""
        renamed = []
        for index, word in enumerate(self.args):
            old = self._options.get(index, "")
            if (new := names.get(old, old)) is not None:
                renamed.append(new + word.removeprefix(old))
        return renamed


def _translate_discard(line: _Line) -> list[str]:
    """`--reason` used to be the note and `--dead-reason` the filter. A line without `--note` is of that form."""
    if "--note" in line.values:
        return line.rename({"--dead-reason": "--reason"})
    is_specific = line.positional or line.values.keys() & {"--dead-reason", "--job-id"}
    if line.values.get("--reason", "").lower() in set(Reason) and not is_specific:
        # Probably a filter, and reading it as the note would discard too much. Click asks for --note.
        return line.args
    return line.rename({"--reason": "--note", "--dead-reason": "--reason"})


@click.command("inbox", hidden=True)
@click.argument("job_id")
@click.option("--limit", type=click.IntRange(1), hidden=True, expose_value=False)
@json_option
@click.pass_context
def inbox_job(ctx: click.Context, job_id: str, as_json: bool) -> None:
    """Show a job that is in the inbox. Deprecated: use the `job` command."""
    listed = {row["consumer"]: row for row in list_waiting(JobFilter(job_ids=(job_id,)))}
    admin = current_admin()
    payload = as_json and may_read_payloads(admin, reveal=False)
    found = admin.jobs.records(job_id, payload=payload)
    rows = [each.row for each in found if each.row and each.consumer in listed]
    if not rows:
        hint = f"celery -A yourapp harness job {quote_positional(job_id)}"
        fail(f"{job_id!r} is neither a subcommand nor a job in the inbox. To look up any job: {hint}", NO_MATCH)
    if as_json:
        write_json([_describe(row, listed[row.consumer]) if payload else listed[row.consumer] for row in rows])
    else:
        ctx.invoke(job, job_id=job_id, full=True)


def _describe(row: InboxRow, listed: dict[str, Any]) -> dict[str, Any]:
    described = waiting_json(row, listed)
    described["message"] |= {"bytes": len(row.message.body), "sha256": hashlib.sha256(row.message.body).hexdigest()}
    return described | {"last_failure": row.failures[-1] if row.failures else None}
