"""Cancel jobs as they commit: "cancelled" never has an effect, and "too_late" always has one."""

import sys
import tempfile
from contextlib import closing
from pathlib import Path

import click

from tests.campaigns.cancellation.race import race
from tests.features.status.site import open_site
from tests.rigs.servers import Servers, end_on_sigterm
from tests.transaction.adapters import ALL


@click.command()
@click.option("--count", default=1000, show_default=True)
@click.option("--adapter", type=click.Choice(ALL), default="django-psycopg", show_default=True)
@click.option("--isolation", type=click.Choice(["read committed", "repeatable read", "serializable"]))
def main(count: int, adapter: str, isolation: str | None) -> None:
    """Cancel jobs around their commit on a real worker."""
    end_on_sigterm()
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(Servers(Path(folder))) as servers,
        open_site(servers, Path(folder), adapter, isolation or "read committed") as site,
    ):
        answers = race(site, count)
    for (answer, effects), number in sorted(answers.items()):
        click.echo(f"{answer:10} with {effects} effects: {number}")
    sys.exit(set(answers) != {("cancelled", 0), ("too_late", 1)})


if __name__ == "__main__":
    main()
