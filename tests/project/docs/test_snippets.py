"""Run the documentation's Python snippets, parse its command lines, and check the paths and modules it names."""

import os
import re
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name

import click
import pytest
from click.shell_completion import split_arg_string

from harness.ops.cli.main import harness as commands
from tests.project.docs.pages import DOCS, PAGES, ROOT, blocks, name, run_tests
from tests.rigs.forked import celery
from tests.rigs.servers import run_sql

#: Pages that have their own tests, and the generated pages of signatures.
NO_MODULE = (
    DOCS / "jobs.md",
    DOCS / "howto" / "fastapi.md",
    DOCS / "howto" / "from-plain-celery.md",
    DOCS / "howto" / "replace.md",
    DOCS / "howto" / "status-row.md",
    DOCS / "howto" / "sweeps.md",
    *(DOCS / "reference" / "api").iterdir(),
)
#: The module from which the guides import the application, as in the tutorial.
SHOP = """
import os
from celery import Celery
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from harness import Harness

SessionLocal = sessionmaker(create_engine(os.environ["DATABASE_URL"]))
app = Celery("shop")
harness = Harness(app, sessions=SessionLocal)
"""


#: The model that the SQLAlchemy guide imports.
MODELS = """
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

class Base(DeclarativeBase):
    pass

class Credit(Base):
    __tablename__ = "credits"
    id: Mapped[int] = mapped_column(primary_key=True)
    points: Mapped[int]
"""
#: Tests that are appended to a guide's examples.
TESTS = {
    "sqlalchemy.md": """
def test_duplicates_write_once():
    Credit.metadata.create_all(engine)
    for points, job in enumerate([credit, credit_in_flask]):
        for _ in range(2):
            job.apply([points], task_id="order-1", throw=True)
    with SessionLocal() as session:
        assert sorted(credit.points for credit in session.query(Credit)) == [0, 1]
""",
    "external-effects.md": """
import socket, threading, pytest
from unittest.mock import Mock

def due(hours):
    return Mock(state="due", cents=500, created_at=datetime.now(UTC) - timedelta(hours=hours))

def test_new_payment_is_created_with_its_key():
    provider = Mock(find=lambda name: None, create=Mock(return_value=Mock(amount=500, status="succeeded")))
    settle(payment := due(0), provider)
    provider.create.assert_called_once_with(payment, idempotency_key=payment.name)
    assert payment.state == "succeeded"

@pytest.mark.parametrize(("hours", "found"), [(24, None), (0, Mock(amount=9000, status="succeeded"))])
def test_expired_key_or_other_amount_needs_a_person(hours, found):
    with pytest.raises(Permanent):
        settle(due(hours), Mock(find=lambda name: found, create=None))

@pytest.mark.parametrize("reply", [b"", b"HTTP/1.1 500 Error\\r\\nContent-Length: 0\\r\\n\\r\\n", None])
def test_call_in_doubt_is_not_repeated(harness_jobs, reply):
    def answer():
        with server.accept()[0] as connection:
            connection.recv(9999), connection.sendall(reply)

    with socket.create_server(("127.0.0.1", 0)) as server:
        bank.base_url, bank.timeout = f"http://127.0.0.1:{server.getsockname()[1]}", (20, 0.2, 20, 20)
        if reply is not None:
            threading.Thread(target=answer).start()
        harness_jobs.run(charge, order=1, cents=500)
    harness_jobs.assert_dead(charge, reason="outcome_unknown")

def test_refused_call_is_retried(harness_jobs):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        bank.base_url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        harness_jobs.run(charge, order=1, cents=500)
    harness_jobs.assert_deferred(charge)
""",
    "own-commits.md": """
def test_order_is_shipped_once_after_a_failure_halfway(harness_jobs, harness_session):
    harness_session.execute(text("CREATE TABLE orders AS SELECT 7 AS id, 'pending' AS status"))
    harness_session.execute(text("CREATE TABLE shipments (id int CONSTRAINT closed CHECK (false))"))
    harness_jobs.run(ship, order=7)
    assert harness_session.scalar(text("SELECT status FROM orders")) == "pending"
    harness_session.execute(text("ALTER TABLE shipments DROP CONSTRAINT closed"))
    for _ in range(2):
        harness_jobs.run(ship, order=7)
    assert harness_session.scalars(text("SELECT id FROM shipments")).all() == [7]
""",
    "transactions.md": """
def fetch_price(product):
    return product * 100

def test_results_of_threads_are_written_once_after_a_retry(harness_jobs, harness_session):
    harness_session.execute(text("CREATE TABLE prices (product int CONSTRAINT closed CHECK (product < 2), cents int)"))
    harness_jobs.run(record_prices, products=[1, 2])
    harness_jobs.assert_deferred(record_prices)
    harness_session.execute(text("ALTER TABLE prices DROP CONSTRAINT closed"))
    assert len(harness_jobs.drain()) == 1
    assert harness_session.scalars(text("SELECT cents FROM prices ORDER BY product")).all() == [100, 200]
""",
    "dead-letters.md": """
from types import SimpleNamespace
from harness import Permanent

@harness.job
def refuse(address: str) -> None:
    raise Permanent(f"no such street: {address}")

def test_list_omits_arguments_and_errors(harness_jobs):
    harness_jobs.run(refuse.s("Nowhere Lane").set(tenant="acme"))
    page = list_failures(SimpleNamespace(tenant="acme", name="support"))
    assert (page["total"], [item["task"] for item in page["items"]]) == (1, [refuse.name])
    assert "Nowhere Lane" not in str(page)
""",
    "retries.md": """
def test_two_retries_are_three_attempts(harness_jobs):
    harness_jobs.run(send_invoice, order=1)
    assert len(harness_jobs.drain()) == 2
    harness_jobs.assert_dead(send_invoice, reason="exhausted")

def test_gate_opens_with_the_account(harness_jobs, harness_session):
    harness_session.execute(text("CREATE TABLE accounts AS SELECT 7 AS id, false AS open"))
    harness_jobs.run(credit, job_id="order-1", account=7, points=50)
    assert not harness_jobs.can_replay(job_id="order-1")
    harness_session.execute(text("UPDATE accounts SET open = true"))
    assert harness_jobs.can_replay(job_id="order-1")
""",
}


def python(page: Path) -> str:
    return "\n\n".join(block.text for block in blocks(page) if block.language == "python" and block.runs)


#: The changelog is excluded, because it mentions removed names.
ALL_PAGES = [*sorted({*ROOT.glob("*.md")} - {ROOT / "CHANGELOG.md"}), ROOT / "tests" / "README.md", *PAGES]
FOLDERS = "harness|tests|docs|examples|benchmarks|deploy/(?!secrets)\\w+|alembic|\\.ci|\\.github"
#: Attributes of the `harness` instance in examples. Any other dotted name must be importable.
OF_THE_OBJECT = ("database", "events")
WITH_PYTHON = [page for page in PAGES if page not in NO_MODULE and python(page)]


@pytest.mark.parametrize("page", WITH_PYTHON, ids=name)
def test_python_snippets_run(page: Path, database: str, redis_url: str, tmp_path: Path) -> None:
    """Run all of a page's Python blocks as one module."""
    text = python(page) + (TESTS.get(page.name, "") if page.parent.name == "howto" else "")
    (tmp_path / "models.py").write_text(MODELS)
    # A worker gets the app from the page's module, so that it knows the page's jobs.
    (tmp_path / "test_page.py").write_text(f"from shop import app\n{text}")
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "pytest.ini").write_text("[pytest]\nharness_app = test_page:app\n")
    run_sql(database, "CREATE TABLE payments (account int, cents int)")
    compile(text, str(page), "exec")  # a SyntaxWarning is an error here
    has_tests = "\ndef test_" in text or "\nasync def test_" in text
    url = database.replace("postgresql://", "postgresql+psycopg2://")
    environment = os.environ | {"DATABASE_URL": url, "HARNESS_DATABASE_URL": database, "CELERY_BROKER_URL": redis_url}
    if has_tests:
        done = run_tests("test_page.py", environment, tmp_path, workers=text.count("(harness_worker: Worker)"))
    else:
        done = celery(["test_page.py"], environment, tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr


def command_lines() -> list[tuple[str, str]]:
    return [
        (name(page), line)
        for page in [ROOT / "README.md", *PAGES]
        for block in blocks(page)
        if block.language in ("sh", "bash", "shell")
        for line in block.lines
        if " harness " in line and "celery " in line
    ]


@pytest.mark.parametrize(("page", "line"), command_lines())
def test_command_line_parses(page: str, line: str) -> None:
    """The real CLI accepts the options and values of each `celery -A … harness …` line."""
    words = split_arg_string(line.split(" #")[0])
    words = words[words.index("harness") + 1 :]
    for stop in (";", "&&", "||", "|", ">", "&"):
        if stop in words:
            words = words[: words.index(stop)]
    command: click.Command = commands
    while isinstance(command, click.Group) and words and words[0] in command.commands:
        command = command.commands[words.pop(0)]
    if words != ["--help"]:
        is_group = isinstance(command, click.Group) and not command.invoke_without_command
        assert not is_group, f"{page}: no command in {line!r}"
        command.make_context(command.name, words)  # raises UsageError for unknown arguments


def test_snippets_are_discovered() -> None:
    """The tests above would pass vacuously if no snippets were found."""
    pages = {page for page, _ in command_lines()}
    assert {"README.md", "docs/jobs.md", "docs/howto/runbook.md"} <= pages
    assert len(WITH_PYTHON) >= 6


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_skipped_snippets_give_a_reason(page: Path) -> None:
    for block in blocks(page):
        assert block.language in ("python", "sh", "text", "toml", "yaml", "ini", "sql", "json", "dockerfile", "diff"), (
            block
        )
        if not block.runs:
            assert len(block.mark) > len("not run: x"), block


@pytest.mark.parametrize("page", ALL_PAGES, ids=name)
def test_named_paths_and_imports_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    paths = set(re.findall(rf"(?<![\w./-])(?:{FOLDERS})/[\w./-]*\w", text))
    assert {path for path in paths if not (ROOT / path).exists()} == set()
    for dotted in re.findall(r"(?<![\w./])harness(?:\.\w+){2,}", text):
        if dotted.startswith("harness.contrib.django.backend.") and not find_spec("django.tasks"):
            assert f"class {dotted.rpartition('.')[2]}(" in (ROOT / "harness/contrib/django/backend.py").read_text()
        elif dotted.split(".")[1] not in OF_THE_OBJECT:
            resolve_name(dotted)
