"""The `celery.commands` entry point behind `celery -A app harness`.

Every `celery` command imports this module, even in projects that do not use the harness, so it must import only click.
"""

import copy
from importlib import import_module
from typing import Any

import click

__all__ = ["harness"]


class _LazyGroup(click.Group):
    """Stand in for `harness.ops.cli.main.harness` until it is used."""

    def __init__(self, name: str, help: str) -> None:
        super().__init__(name, help=help)
        del self.commands

    def __getattr__(self, name: str) -> Any:
        if name != "commands":
            raise AttributeError(name)
        return _load().commands

    def make_context(self, *args: Any, **kwargs: Any) -> click.Context:
        group = _load()
        if self.params:
            # Celery has added the app's preload options, which the callback must pass to `user_preload_options`.
            from celery.bin.base import handle_preload_options

            callback = group.callback
            group = copy.copy(group)
            group.params = [*group.params, *self.params]
            group.callback = click.pass_context(handle_preload_options(lambda *_, **__: callback and callback()))
        return group.make_context(*args, **kwargs)

    def invoke(self, ctx: click.Context) -> Any:
        return ctx.command.invoke(ctx)


def _load() -> click.Group:
    group: click.Group = import_module("harness.ops.cli.main").harness
    return group


harness = _LazyGroup("harness", help="Manage jobs, dead letters and the inbox.")
