"""Programs of an application on async SQLAlchemy. Each is named after the library that it uses."""

import asyncio
import os
from contextlib import nullcontext

import aiohttp
import litellm
import openai
import pandas
from langchain_core.runnables import RunnableLambda
from litellm.integrations.custom_logger import CustomLogger
from litellm.litellm_core_utils.logging_worker import GLOBAL_LOGGING_WORKER
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from tests.transaction.libraries.twins import Twins, say

url = make_url(os.environ["DATABASE_URL"])
sessions = async_sessionmaker(create_async_engine(url.set(drivername="postgresql+asyncpg"), poolclass=NullPool))
observer = create_engine(url.set(drivername="postgresql+psycopg"), poolclass=NullPool)
mysql = create_engine(os.environ["MYSQL_URL"], poolclass=NullPool)
MESSAGES = [{"role": "user", "content": "hi"}]


def take_rows():
    with observer.begin() as connection, mysql.begin() as legacy:
        rows = [*connection.scalars(text("DELETE FROM ledger RETURNING note"))]
        rows += legacy.scalars(text("SELECT note FROM shop.posts"))
        legacy.execute(text("DELETE FROM shop.posts"))
    return sorted(rows)


twins = Twins(take_rows, sessions=sessions)
app = twins.app


def program(function):
    function.options = {"defer_commits": True}
    return twins.program(function)


@app.task(name="prepare")
def prepare():
    with mysql.begin() as legacy:
        legacy.execute(text("CREATE DATABASE IF NOT EXISTS shop"))
        legacy.execute(text("CREATE TABLE IF NOT EXISTS shop.posts (id int PRIMARY KEY, note text)"))


async def write(note):
    async with sessions.begin() as session:
        await session.execute(text("INSERT INTO ledger (note) VALUES (:note)"), {"note": note})


class Costs(CustomLogger):
    """Stores the tokens of each call, and then awaits `then`."""

    then = None

    async def async_log_success_event(self, kwargs, response_obj, start_time, end_time):
        await write(f"{response_obj.usage.total_tokens} tokens")
        await self.then()


litellm.callbacks = [costs := Costs()]


async def ask(job, then):
    costs.then = then
    reply = await litellm.acompletion("openai/gpt-4o-mini", MESSAGES)
    say(reply.choices[0].message.content)
    if job is None:  # asyncio.run() would cancel the callback
        await asyncio.sleep(0.1)
        await asyncio.wait([asyncio.create_task(GLOBAL_LOGGING_WORKER.flush())], timeout=2)


@program
async def litellm_callback_stores_the_cost(job):
    await ask(job, lambda: asyncio.sleep(0.1))


@program
async def litellm_callback_in_a_later_job(job):
    await ask(job, lambda: asyncio.sleep(0))


@program
async def litellm_callback_outside_the_transaction(job):
    with job.outside_transaction() if job else nullcontext():
        stored = asyncio.Event()
        await ask(job, lambda: asyncio.sleep(0, stored.set()))
        await stored.wait()


@program
async def litellm_callback_never_ends(job):
    await ask(job, asyncio.Event().wait)


@program
async def openai_async_chat(job):
    async with openai.AsyncOpenAI() as client:
        reply = await client.chat.completions.create(model="mock", messages=MESSAGES)
    await write(reply.choices[0].message.content)


@program
async def aiohttp_session(job):
    async with aiohttp.ClientSession() as client, client.get(os.environ["API_URL"]) as response:
        await write((await response.json())["id"])


@program
async def langchain_async_batch(job):
    await RunnableLambda(write).abatch(["one", "two"], {"max_concurrency": 1})


@program
async def pandas_to_sql(job):
    def load(connection):
        pandas.DataFrame({"note": ["one", "two"]}).to_sql("ledger", connection, if_exists="append", index=False)
        say(len(pandas.read_sql("SELECT note FROM ledger", connection)))

    async with sessions.begin() as session:
        await (await session.connection()).run_sync(load)


@program
async def mysql_read_on_a_new_engine(job):
    with create_engine(mysql.url, poolclass=NullPool).connect() as legacy:
        say(legacy.exec_driver_sql(r"SELECT 'it\'s read; update nothing' # a report; do not cache").scalar())


@program
async def mysql_insert_through_sqlalchemy(job):
    with mysql.begin() as legacy:
        legacy.execute(text("INSERT INTO shop.posts VALUES (1, 'posted')"))
