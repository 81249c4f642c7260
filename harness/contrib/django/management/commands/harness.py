"""`manage.py harness ...`: the same commands as `celery -A project harness ...`."""

import argparse
import sys
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

import click
from celery.bin.celery import celery
from django.core.management import BaseCommand, CommandError

from harness.contrib.django.project import get_app_name
from harness.core.errors import ConfigError


class Command(BaseCommand):  # type: ignore[misc]
    help = "Inspect and manage jobs. Run `manage.py harness --help` to list the commands."
    requires_system_checks = ()

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("args", nargs=argparse.REMAINDER, metavar="COMMAND")

    def run_from_argv(self, argv: list[str]) -> None:
        """Pass the command line to Celery, without the options that `manage.py` has already applied."""
        applied = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
        applied.add_argument("--settings")
        applied.add_argument("--pythonpath")
        try:
            # Commands build the follow-up commands that they suggest from sys.argv.
            sys.argv[1:] = ["-A", get_app_name(), "harness", *applied.parse_known_args(argv[2:])[1]]
        except ConfigError as error:
            sys.exit(f"Error: {error}")
        celery.main(prog_name="manage.py", auto_envvar_prefix="CELERY")

    def handle(self, *args: str, **options: Any) -> None:
        """Run a command for `call_command`. Raises CommandError if it fails."""
        try:
            with redirect_stdout(options.get("stdout", sys.stdout)), redirect_stderr(options.get("stderr", sys.stderr)):
                code = celery.main(["-A", get_app_name(), "harness", *args], "manage.py", standalone_mode=False)
        except click.ClickException as error:
            raise CommandError(error.format_message(), returncode=error.exit_code) from error
        except SystemExit as exited:
            code = exited.code
        if code:
            raise CommandError(f"The command exited with status {code}.", returncode=code)
