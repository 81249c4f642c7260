"""A billing service, to which `test_rehearsed_advice.py` applies what `harness adopt` prints."""

import asyncio
import json
import os

from celery import Celery
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from harness import Harness

STACK = os.environ["STACK"]
COUNT = "UPDATE accounts SET calls = calls + 1 WHERE id = {}"
DEBIT = "UPDATE accounts SET cents = cents - {1} WHERE id = {0}"
url = make_url(os.environ["HARNESS_DATABASE_URL"])
Sessions = sessionmaker(create_engine(url.set(drivername="postgresql+psycopg2")))
# With a host name, asyncio starts a thread to look it up.
async_url = url.set(drivername="postgresql+asyncpg", host="localhost" if url.host == "127.0.0.1" else url.host)
AsyncSessions = async_sessionmaker(create_async_engine(async_url, poolclass=NullPool))

app = Celery("billing", broker=os.environ["BROKER_URL"], backend=f"file://{os.environ['FOLDER']}")
app.conf.update(worker_lost_wait=0.2, **json.loads(os.environ["TEST_SETTINGS"]))
app.conf.beat_schedule = {"monthly": {"task": "charge_monthly", "schedule": 30 * 86400}}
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


@app.task(name="charge")
def charge(account, cents):
    with Sessions() as session:
        session.execute(text(COUNT.format(account)))
        session.commit()
        session.execute(text(DEBIT.format(account, cents)))
        session.commit()


@app.task(name="charge_monthly")
def charge_monthly(account, *, cents):
    with Sessions.begin() as session:
        session.execute(text(DEBIT.format(account, cents)))


async def debit(account, cents):
    async with AsyncSessions() as session:
        await session.execute(text(COUNT.format(account)))
        await session.commit()
        await session.execute(text(DEBIT.format(account, cents)))
        await session.commit()


@app.task(name="charge_async")
def charge_async(account, cents):
    asyncio.run(debit(account, cents))


@app.task(name="bill")
def bill(account, cents):
    with connection.cursor() as cursor:
        cursor.execute(COUNT.format(account))
        cursor.execute(DEBIT.format(account, cents))
