"""Extract code blocks from the documentation."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from subprocess import CompletedProcess

from tests.rigs.forked import celery

ROOT = Path(__file__).resolve().parents[3]
DOCS = ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))

#: Keeps a pytest subprocess from loading unrelated plugins, which take a second to import.
NO_OTHER_PLUGINS = [f"-pno:{name}" for name in ("valkey", "schemathesis", "hypothesispytest", "anyio", "asyncio")]

_BLOCK = re.compile(
    r"^(?:<!-- (?P<mark>[^\n]*?) -->\n)?^```(?P<language>\w+)(?P<options>[^\n]*)\n(?P<text>.*?)^```$", re.M | re.S
)


@dataclass(frozen=True)
class Block:
    """`mark` is the comment right above the block, `title` its file name; both may be empty."""

    language: str
    text: str
    mark: str
    title: str

    @property
    def runs(self) -> bool:
        return not self.mark.startswith("not run:")

    @property
    def lines(self) -> list[str]:
        """The commands of a shell block, with continued lines joined and without comments or blank lines."""
        joined = self.text.replace("\\\n", " ")
        return [line for line in joined.splitlines() if line.strip() and not line.lstrip().startswith("#")]


def blocks(page: Path) -> list[Block]:
    """Return a page's code blocks in order."""
    found = _BLOCK.finditer(page.read_text(encoding="utf-8"))
    return [
        Block(
            language=match["language"],
            text=match["text"],
            mark=match["mark"] or "",
            title=next(iter(re.findall(r'title="([^"]+)"', match["options"])), ""),
        )
        for match in found
    ]


def save(block: Block, folder: Path) -> None:
    """Write a block to the file that its title names."""
    if block.title:
        (folder / block.title).write_text(block.text)


def run_tests(file: str, environment: Mapping[str, str], folder: Path, workers: int = 1) -> CompletedProcess[str]:
    """Run pytest on a file in `folder`. The first `workers` workers that it starts are forked.

    A rehearsal restarts its worker. Do not count that start: its wrappers must precede the harness's imports.
    """
    arguments = ["-q", "-p", "no:cacheprovider", *NO_OTHER_PLUGINS, "--rootdir", ".", file]
    return celery(["-m", "pytest", *arguments], environment, folder, programs=workers)


def name(page: Path) -> str:
    """Return the page's path for use as a test ID."""
    return str(page.relative_to(ROOT))


def normalize(text: str) -> str:
    """Remove the parts of `text` that vary between runs: times, numbers, IDs and column widths."""
    text = re.sub(r"\b[0-9a-f]{16}\b", "HEX", text)
    text = re.sub(r"\b(\d+ (days?|h|min|s)\b ?)+", "SPAN ", text)
    text = re.sub(r"\d+", "N", text)
    return "\n".join(" ".join(line.split()) for line in text.strip().splitlines())
