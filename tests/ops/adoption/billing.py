"""A billing service, to which `test_rehearsed_advice.py` applies what `harness adopt` prints."""

import asyncio
import json
import logging
import os

from celery import Celery
from redis import Redis
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from harness import Harness

STACK = os.environ["STACK"]
COUNT = "UPDATE accounts SET calls = calls + 1 WHERE id = {}"
DEBIT = "UPDATE accounts SET cents = cents - {1} WHERE id = {0}"
OPEN = "INSERT INTO accounts (id) VALUES ({})"
FIND = "SELECT id FROM accounts WHERE id = {}"
log = logging.getLogger(__name__)
url = make_url(os.environ["HARNESS_DATABASE_URL"])
Sessions = sessionmaker(create_engine(url.set(drivername="postgresql+psycopg2")))
AsyncSessions = async_sessionmaker(create_async_engine(url.set(drivername="postgresql+asyncpg"), poolclass=NullPool))
store = Redis.from_url(os.environ["BROKER_URL"])

app = Celery("billing", broker=os.environ["BROKER_URL"], backend=f"file://{os.environ['FOLDER']}")
app.conf.update(worker_lost_wait=0.2, **json.loads(os.environ["TEST_SETTINGS"]))
if STACK == "django":
    import django
    from django.conf import settings
    from django.db import connection

    names = {"host": "HOST", "database": "NAME", "username": "USER", "password": "PASSWORD", "port": "PORT"}
    alias = {"ENGINE": "django.db.backends.postgresql", "OPTIONS": dict(url.query)}
    settings.configure(DATABASES={"default": alias | url.translate_connect_args(**names)})
    django.setup()
    harness = Harness(app, database="django", track=["*"])
else:
    harness = Harness(app, sessions=AsyncSessions if STACK == "async" else Sessions, track=["*"])


@app.task(name="export_metrics", rate_limit="1/s")
def export_metrics():
    log.info("Exported")


@app.task(name="charge", retry_backoff=True)
def charge(account, cents):
    with Sessions() as session:
        session.execute(text(COUNT.format(account)))
        session.commit()
        session.execute(text(DEBIT.format(account, cents)))
        session.commit()


@app.task(name="charge_quietly")
def charge_quietly(account, *, cents):
    with Sessions() as session:
        try:
            session.execute(text(COUNT.format(account)))
            session.commit()
            session.execute(text(DEBIT.format(account, cents)))
            session.commit()
        except Exception:
            session.rollback()
            log.exception("Could not charge")


def ensure_account(session, account):
    if session.scalar(text(FIND.format(account))) is None:
        session.execute(text(OPEN.format(account)))
        session.commit()


@app.task(name="charge_anyone")
def charge_anyone(account, cents):
    with Sessions() as session:
        ensure_account(session, account)
        session.execute(text(DEBIT.format(account, cents)))
        session.commit()


@app.task(name="charge_alone", acks_late=True)
def charge_alone(account, cents):
    if not store.set(f"lock:{account}", 1, nx=True, ex=600):
        return
    try:
        with Sessions() as session:
            session.execute(text(DEBIT.format(account, cents)))
            session.commit()
    finally:
        store.delete(f"lock:{account}")


async def debit(account, cents):
    async with AsyncSessions() as session:
        try:
            await session.execute(text(COUNT.format(account)))
            await session.commit()
            await session.execute(text(DEBIT.format(account, cents)))
            await session.commit()
        except Exception:
            log.exception("Could not debit")


@app.task(name="charge_async")
def charge_async(account, cents):
    asyncio.run(debit(account, cents))


@app.task(name="bill")
def bill(account, cents):
    with connection.cursor() as cursor:
        cursor.execute(COUNT.format(account))
        cursor.execute(DEBIT.format(account, cents))


@app.task(name="bill_quietly", bind=True)
def bill_quietly(self, account, cents):
    try:
        with connection.cursor() as cursor:
            cursor.execute("UPDATE accounts SET calls = calls + 1 WHERE id = %s", [account])
            cursor.execute("UPDATE accounts SET cents = cents - %s WHERE id = %s", [cents, account])
    except Exception:
        log.exception("Could not bill")
