"""The command behind `make bench NAME=all`."""

import subprocess
import sys
import time
from pathlib import Path

import click

from benchmarks.page import Record, render_table
from benchmarks.processes import ROOT
from benchmarks.recording import RESULTS, read_conditions, read_record, write_record
from benchmarks.sections import PUBLISHED, SECTIONS


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--skip", multiple=True, type=click.Choice([*PUBLISHED]), help="Leave this section empty. Repeatable.")
@click.option(
    "--results",
    type=click.Path(dir_okay=False, resolve_path=True, path_type=Path),
    default=RESULTS,
    help="The page to write [default: benchmarks/RESULTS.md].",
)
def main(skip: tuple[str, ...], results: Path) -> None:
    """Empty the results page, and run each published benchmark in turn to fill its section.

    A benchmark that fails does not stop the others. Exit status: 1 if one wrote no figures. A figure that misses its
    target is published like any other.
    """
    write_record(Record(read_conditions()), results)
    names = [name for name in PUBLISHED if name not in skip]
    minutes = {}
    for name in names:
        click.echo(f"Running the {name} benchmark.", err=True)
        # Each needs a process of its own, because the apps read their servers' URLs on import.
        command = [sys.executable, "-m", SECTIONS[name].module, *PUBLISHED[name], "--results", str(results)]
        began = time.monotonic()
        status = subprocess.run(command, cwd=ROOT, check=False).returncode
        minutes[name] = (time.monotonic() - began) / 60
        click.echo(f"The {name} benchmark took {minutes[name]:.1f} min, and exited with status {status}.", err=True)
    rows = ([name, f"{value:.1f}"] for name, value in {**minutes, "all": sum(minutes.values())}.items())
    click.echo(render_table(["Benchmark", "Minutes"], rows))
    figures = read_record(results).figures
    if failed := " ".join(name for name in names if not figures.get(name)):
        raise click.ClickException(f'Some benchmarks wrote no figures. Repeat them with: make bench NAME="{failed}"')


if __name__ == "__main__":
    main(prog_name="python -m benchmarks.all")
