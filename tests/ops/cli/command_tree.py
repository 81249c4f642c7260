"""Every command of the CLI, by its path."""

from __future__ import annotations

from collections.abc import Iterator

import click

from harness.ops.cli.main import harness as group


def commands(command: click.Command, path: str = "") -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        for name, inner in command.commands.items():
            yield from commands(inner, f"{path} {name}".strip())


ALL = dict(commands(group))
