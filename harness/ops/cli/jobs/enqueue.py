"""The `enqueue` command."""

from typing import Any

import click

from harness.core.durations import parse_time
from harness.core.quoting import quote
from harness.ops.cli.options import DURATION, Parsed, json_option
from harness.ops.cli.output import one_line, write_json, write_line
from harness.ops.cli.terminal import EXIT_CODES, current_admin, fail
lazy from harness.arguments.masks import MaskSent
lazy from harness.arguments.numbers import parse_json


def _json_type(kind: type, name: str) -> Parsed:
    """Return the parameter type of a JSON array or object."""

    def parse(text: str) -> Any:
        try:
            value = parse_json(text)
        except (ValueError, RecursionError) as error:
            problem = "it is nested too deeply" if isinstance(error, RecursionError) else error
            raise ValueError(f"{one_line(repr(text))} is not valid JSON: {problem}.") from None
        if not isinstance(value, kind):
            raise ValueError(f"{one_line(repr(text))} is not a JSON {name}.")
        return value

    return Parsed(name, parse)


@click.command(epilog=EXIT_CODES)
@click.argument("task")
@click.option("--args", type=_json_type(list, "array"), default="[]", help="Positional arguments, a JSON array.")
@click.option("--kwargs", type=_json_type(dict, "object"), default="{}", help="Keyword arguments, a JSON object.")
@click.option("--job-id", help="The job ID, for example order-4711.  [default: a new UUIDv7]")
@click.option("--delay", type=DURATION, help="Send it after this time: 90s, 15m, 1d.")
@click.option(
    "--eta",
    type=Parsed("time", parse_time),
    help="Send it at this time, in ISO 8601 with a zone: 2030-01-31T09:00:00+01:00.",
)
@click.option("--expires", type=DURATION, help="If it has not run after this time, it becomes a dead letter (expired).")
@click.option("--priority", type=click.IntRange(0, 255), help="The broker's message priority.")
@click.option("--tenant", help="The job's tenant.")
@click.option(
    "--literal",
    multiple=True,
    metavar="PLACE",
    help="A value that really has ten asterisks in a row, and is not masked: /kwargs/title. Repeatable.",
)
@json_option
def enqueue(task: str, args: list[Any], kwargs: dict[str, Any], as_json: bool, **options: Any) -> None:
    """Enqueue a job through the inbox.

    TASK is a job name, and its arguments are validated. Repeating a --job-id with the same arguments only prints its
    state: waiting, done or dead. Different arguments are rejected.
    """
    try:
        answer = current_admin(import_tasks=False).steering.enqueue(task, args, kwargs, **options)
    except MaskSent as error:
        fail(f"{error} Real values are shown with --reveal. To send the asterisks: --literal {quote(error.places[0])}")
    if as_json:
        write_json({"job_id": answer.job_id, "state": answer.state})
    else:
        write_line(f"{answer.job_id} {answer.state}")
