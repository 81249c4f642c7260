"""The guide to replacing home-made tables: its cutovers lose and repeat nothing on a real worker."""

import os
import re

import pytest

from tests.project.docs.diffs import side
from tests.project.docs.pages import DOCS, ROOT, blocks, save
from tests.rigs import forked
from tests.rigs.servers import run_sql
from tests.rigs.workers import Worker, until

#: `test_replace_outbox.py` runs the section on the outbox.
BLOCKS = [block for block in blocks(DOCS / "howto" / "replace.md") if "outbox" not in block.text]
TABLES = """
    CREATE TABLE accounts (id int PRIMARY KEY);
    CREATE TABLE credits (account int REFERENCES accounts, points int);
    CREATE TABLE failed_tasks (id serial, task text, args jsonb, kwargs jsonb, replayed bool DEFAULT false);
    CREATE TABLE payments (account int, cents int);
    CREATE TABLE payment_keys (key text UNIQUE);
    INSERT INTO payment_keys VALUES (NULL);
"""
#: The service's name differs from the module's.
SETUP = """
import json, os
from celery import Celery
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session, sessionmaker
from harness import Harness

url = make_url(os.environ["HARNESS_DATABASE_URL"]).set(drivername="postgresql+psycopg2")
SessionLocal = sessionmaker(create_engine(url))
app = Celery("store", broker=os.environ["BROKER_URL"])
harness = Harness(app, sessions=SessionLocal)

def require_operator():
    return "support"
"""
OLD_TRAFFIC = """
credit.apply([7, 10])
replay_failures()
credit.apply([7], {"points": 20})
credit.apply([7, "many"])
credit.apply([7, 40])
book_payment("booked", 7, 100)
book_payment("only-in-the-table", 7, 200)
payment_came("booked", 7, 100)
payment_came("queued", 7, 300)
"""
REPEATED_EVENTS = """
for event, cents in [("booked", 100), ("only-in-the-table", 200), ("queued", 300), ("new", 400), ("new", 400)]:
    payment_came(event, 7, cents)
"""
CHOOSE = "import sys; sys.argv[1:] = ['2', '3']"
ENDPOINTS = """
from fastapi import FastAPI
from fastapi.testclient import TestClient
from failures_api import router

api = FastAPI()
api.include_router(router)
client = TestClient(api)
[letter] = client.get("/failures").json()
assert (letter["job_id"], letter["reason"]) == ("failure-3", "invalid_payload")
assert set(letter) == {"id", "job_id", "task", "reason", "created_at"}
assert [client.post(f"/failures/{n}/retry").status_code for n in (letter["id"], letter["id"], 99)] == [200, 409, 404]
"""
EXIT_BEFORE_COMMIT = """
from sqlalchemy import event
event.listen(SessionLocal.kw["bind"], "commit", lambda connection: os._exit(0))
"""


@pytest.mark.process
def test_cutovers_lose_and_repeat_nothing(database, redis_url, state, tmp_path, request):
    variables = {"HARNESS_DATABASE_URL": database, "BROKER_URL": redis_url, "PYTHONPATH": f"{tmp_path}:{ROOT}"}
    old, new = ("\n".join(side(each.text, sign) for each in BLOCKS if each.language == "diff") for sign in "-+")

    def run(code):
        (tmp_path / "script.py").write_text(f"from shop import *\n{code}")
        done = forked.celery(["script.py"], os.environ | variables, tmp_path)
        assert done.returncode == 0, done.stderr

    def deploy(code, name):
        (tmp_path / "shop.py").write_text(SETUP + code)
        worker = Worker(redis_url, database, tmp_path / name, concurrency=1, environment=variables)
        worker.app = "shop"
        request.addfinalizer(worker.end)
        return worker.start()

    def read(column, table):
        return sorted(value for (value,) in state.sql(f"SELECT {column} FROM {table}"))

    run_sql(database, TABLES)
    for block in BLOCKS:
        save(block, tmp_path)
    (tmp_path / "shop.py").write_text(SETUP + old)
    run(OLD_TRAFFIC)
    state.sql("INSERT INTO accounts VALUES (7)")

    worker = deploy(new, "first")
    run(f"{EXIT_BEFORE_COMMIT}\n{CHOOSE}\nimport move_failures")
    for _ in range(2):
        run(f"{CHOOSE}\nimport move_failures")
    until(lambda: read("state", "core.processed_jobs WHERE consumer LIKE '%shop.%'") == ["dead", *["done"] * 4], 90)
    assert read("points", "credits") == [10, 20]
    assert read("reason", "core.dead_letters") == ["invalid_payload"]
    assert read("args", "failed_tasks WHERE NOT replayed") == [[7, 40]]

    run("import import_keys")
    worker.stop()
    run(ENDPOINTS)
    state.sql("DROP TABLE failed_tasks, payment_keys")
    worker = deploy(re.sub(r".*payment_keys.*\n +return\n", "", new), "second")
    run(REPEATED_EVENTS)
    until(lambda: worker.text().count("duplicate job_id=") == 4, 90)
    assert read("cents", "payments") == [100, 200, 300, 400]

    run('payment_came("new", 7, 401)')
    until(lambda: "conflict" in read("reason", "core.dead_letters"), 90)
    assert read("cents", "payments") == [100, 200, 300, 400]
