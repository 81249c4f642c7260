"""A campaign's command line: choose a seed, run on each broker, and report."""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from tests.campaigns.runner.brokers import BROKERS, get_broker
from tests.rigs.servers import Servers, end_on_sigterm

#: The most findings of one kind that are printed.
SHOWN = 20


@dataclass(frozen=True)
class Run:
    """One run of a campaign. `broker` names an entry of `BROKERS`, and `folder` is for its logs."""

    servers: Servers
    broker: str
    folder: Path
    seed: int = 0
    log: Callable[[str], None] = print


@dataclass
class Report:
    """`counts` says what a run did. `findings` lists, for each promise, the jobs that broke it."""

    counts: dict[str, float] = field(default_factory=dict)
    findings: dict[str, list[Any]] = field(default_factory=dict)

    @property
    def broken(self) -> dict[str, list[Any]]:
        """The findings that are not empty. The run has passed if there are none."""
        return {name: found for name, found in self.findings.items() if found}

    def __str__(self) -> str:
        figures = self.counts | {name: len(found) for name, found in self.findings.items()}
        return " ".join(f"{name}={round(value, 1)}" for name, value in figures.items())


class Command(argparse.ArgumentParser):
    """The parser of `python -m tests.campaigns.NAME`. Add the campaign's options, then call `parse` and `run`.

    Args:
        brokers: The brokers that the campaign supports.
        default: Those that it runs on unless `--broker` is given. By default, all.
    """

    def __init__(
        self,
        name: str,
        description: str | None,
        *,
        brokers: Collection[str] = BROKERS,
        default: Collection[str] = (),
        epilog: str | None = None,
    ) -> None:
        super().__init__(
            f"python -m tests.campaigns.{name}",
            description=description,
            epilog=epilog,
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        self.name, self._supported, self.brokers = name, list(brokers), list(default or brokers)
        self.add_argument(
            "--broker",
            choices=(*brokers, "all", "both"),
            action="append",
            metavar="BROKER",
            help=f"{', '.join(brokers)} or all; may be repeated (default: {', '.join(self.brokers)})",
        )
        self.add_argument("--seed", type=int, help="random seed (default: chosen and printed)")

    def parse(self, arguments: Sequence[str] | None = None) -> argparse.Namespace:
        """Return the options. Exit if they are invalid, or if a chosen broker is not installed."""
        options = self.parse_args(arguments)
        chosen = list(dict.fromkeys(options.broker or self.brokers))
        self.brokers = self._supported if {"all", "both"} & set(chosen) else chosen
        self.seed = random.SystemRandom().randrange(1_000_000) if options.seed is None else options.seed
        for broker in self.brokers:
            if missing := get_broker(broker).explain_missing():
                self.exit(1, f"{self.name}: {missing}; or choose another --broker\n")
        return options

    def run(self, campaign: Callable[[Run], Report]) -> int:
        """Run the campaign on each broker and return the exit code. The logs are kept unless every run passes."""
        folder, reports = Path(tempfile.mkdtemp(prefix=f"{self.name}-")), {}
        end_on_sigterm()
        with closing(Servers()) as servers:
            for broker in self.brokers:
                (folder / broker).mkdir()
                log = partial(print, f"{broker}:", flush=True)
                log(f"--seed {self.seed}, logs in {folder / broker}")
                reports[broker] = campaign(Run(servers, broker, folder / broker, self.seed, log))
                for name, found in reports[broker].broken.items():
                    for finding in found[:SHOWN]:
                        log(f"{name.upper()}: {finding}")
        if failed := any(report.broken for report in reports.values()):
            print(f"The logs are in {folder}. To repeat the run, add --seed {self.seed}.", file=sys.stderr)
        else:
            shutil.rmtree(folder)
        for broker, report in reports.items():
            print(f"{self.name}: {report} ({broker}: {'FAILED' if report.broken else 'passed'})")
        return int(failed)
