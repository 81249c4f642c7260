"""Follow the README and the Django guide as they are written, in an environment that has only what they install."""

import json
import re

import pytest
from sqlalchemy import make_url

from harness.ops.cli.terminal import NO_MATCH, OK
from tests.project.docs.pages import ROOT, blocks
from tests.rigs.advice import find_advice
from tests.rigs.servers import run_sql
from tests.rigs.workers import until

README = ROOT / "README.md"
DJANGO = ROOT / "docs" / "howto" / "django.md"
pytestmark = pytest.mark.process


def marked(word):
    """Return the code block below a marker."""
    pattern = re.compile(rf"(not run: )?{word}[:,]")
    [found] = [block for block in (*blocks(README), *blocks(DJANGO)) if pattern.match(block.mark)]
    return found


def replay_order(terminal, accounts):
    """Follow the README's commands for the order that has failed."""
    database = terminal.variables["DATABASE_URL"].replace("+psycopg2", "")
    points = f"SELECT id, points FROM {accounts} ORDER BY id"
    assert run_sql(database, points) == [(7, 50)]
    *readers, replay = marked("commands").lines
    for line in readers:
        assert "there is no account 8" in terminal.run(line)
    run_sql(database, f"INSERT INTO {accounts} VALUES (8, 0)")
    terminal.run(replay)
    until(lambda: run_sql(database, points) == [(7, 50), (8, 20)], 180, "the replay")
    assert re.findall(r"^WARNING +(\S+)", terminal.run(marked("servers").lines[1]), re.MULTILINE) == []


def append_to_files(folder, block):
    """Append each part of a block to the file that its first comment names."""
    _, *parts = re.split(r"^# (\S+\.py)\b.*\n", block.text, flags=re.MULTILINE)
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        with (folder / name).open("a") as file:
            file.write(text)


def wait_for_outcomes(log):
    # If both deliveries start at once, one is deferred. That can supersede the other, which is then stale.
    outcomes = (" completed job_id=order-1 ", " (duplicate|stale) job_id=order-1 ", " dead job_id=order-2 ")
    until(lambda: all(re.search(outcome, log.read_text()) for outcome in outcomes), 180, "the three outcomes")
    assert find_advice(log.read_text()) == []


def wait_for_history(terminal):
    """A worker writes its runs every few seconds. Until then, the command exits with `NO_MATCH`."""
    until(lambda: "order-1" in terminal.run("celery -A shop harness runs", codes=(OK, NO_MATCH)), 180, "the history")


def test_new_django_project_deduplicates_and_replays(terminal):
    for line in (*marked("install").lines, *marked("django-start").lines):
        terminal.run(line)
    assert terminal.run("python -c 'import importlib.util as u; print(u.find_spec(\"psycopg\"))'") == "None\n"
    append_to_files(terminal.project, marked("django-files"))
    [dev] = marked("django-dev").lines
    with terminal.start(dev.replace(" dev", " dev --no-flower", 1)) as log:  # Flower's fixed port may be in use
        *preparations, shell = marked("django-shell").lines
        for line in preparations:
            terminal.run(line)
        terminal.run(shell, typed=marked("django-calls").text)
        wait_for_outcomes(log)
        database = terminal.variables["DATABASE_URL"]
        assert run_sql(database, "SELECT count(*) FROM auth_user") == [(0,)], "the project keeps its own apps"
        replay_order(terminal, "shop_account")
        wait_for_history(terminal)

    terminal.variables["DATABASE_URL"] = "postgres://shop@db.example/shop?sslmode=require"
    options = "import json, shop.settings as s; print(json.dumps(s.DATABASES['default']['OPTIONS']))"
    assert json.loads(terminal.run(f'python -c "{options}"')) == {"sslmode": "require"}


def test_first_job_deduplicates_and_replays(terminal):
    terminal.run(*marked("install").lines)
    (terminal.project / "shop.py").write_text(marked("sqlalchemy").text)
    dev, send = marked("dev").lines
    with terminal.start(dev.replace(" dev", " dev --no-flower", 1)) as log:
        with pytest.raises(AssertionError, match=r"\. \.harness/env"):
            terminal.run(marked("commands").lines[0])
        for line in send.split("&&"):
            terminal.run(line)
        wait_for_outcomes(log)
        replay_order(terminal, "accounts")


@pytest.mark.parametrize(("scheme", "broker"), [("postgres", None), ("postgresql", "redis_url")])
def test_sqlalchemy_example_runs_on_a_hosting_platforms_url(terminal, empty_database, scheme, broker, request):
    terminal.run(*marked("install").lines)
    tracking = re.sub(r"harness = Harness.*\n", marked("line").text, marked("sqlalchemy").text)
    (terminal.project / "shop.py").write_text(tracking)
    url = make_url(empty_database).set(drivername=scheme, query={"sslmode": "prefer"})
    terminal.variables["DATABASE_URL"] = url.render_as_string(hide_password=False)
    if broker:
        terminal.variables["CELERY_BROKER_URL"] = request.getfixturevalue(broker)
    migrate, _check, worker = marked("servers").lines
    terminal.run(migrate)
    with terminal.start(f"{worker} -c 1 -l INFO") as log:
        terminal.run("python shop.py")
        wait_for_outcomes(log)
        wait_for_history(terminal)
    assert run_sql(empty_database, "SELECT id, points FROM accounts") == [(7, 50)]
