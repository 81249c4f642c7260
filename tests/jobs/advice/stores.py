"""One interface to each database layer, so that a program is written once. Only async SQLAlchemy ever suspends."""

import contextlib
import inspect

from sqlalchemy import select, text
from sqlalchemy.exc import NoResultFound

from tests.compat.differential.catalogue import Row, Status


async def wait(result):
    return await result if inspect.isawaitable(result) else result


def run(coroutine):
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("the coroutine has suspended")


@contextlib.asynccontextmanager
async def enter(manager):
    async with contextlib.AsyncExitStack() as stack:
        is_async = hasattr(manager, "__aenter__")
        yield await stack.enter_async_context(manager) if is_async else stack.enter_context(manager)


class SessionStore:
    def __init__(self, key, session, sessions):
        self.key = key
        self.session = session
        self.sessions = sessions

    async def load(self):
        return await wait(self.session.get_one(Status, self.key))

    async def assign(self, status, state):
        status.state = state

    async def update(self, state, key=None):
        update = text("UPDATE statuses SET state = :state WHERE key = :key")
        await wait(self.session.execute(update, {"state": state, "key": key or self.key}))

    async def add(self, note):
        self.session.add(Row(key=self.key, note=note))

    async def add_in_new_session(self, note):
        async with enter(self.sessions.begin()) as session:
            session.add(Row(key=self.key, note=note))

    async def update_in_new_session(self, state):
        async with enter(self.sessions.begin()) as session:
            await SessionStore(self.key, session, None).update(state)

    async def list_notes(self):
        return list(await wait(self.session.scalars(select(Row.note).filter_by(key=self.key))))

    async def execute(self, sql):
        await wait(self.session.execute(text(sql)))

    async def get_or_create(self, note):
        find = text("SELECT note FROM rows WHERE key = :key AND note = :note")
        try:
            (await wait(self.session.execute(find, {"key": self.key, "note": note}))).one()
        except NoResultFound:
            async with self.savepoint():
                await self.add(note)

    async def read(self):
        await wait(self.session.get(Row, 0))  # which flushes

    async def commit(self):
        await wait(self.session.commit())

    def savepoint(self):
        return enter(self.session.begin_nested())

    def transaction(self):
        return enter(self.session.begin())

    async def once(self, harness, name):
        return await wait(harness.once(self.session, name))


class DjangoStore:
    def __init__(self, key):
        from django import db

        from tests.compat.differential import models

        self.key = key
        self.db = db
        self.rows = models.Row.objects
        self.statuses = models.Status.objects

    async def load(self):
        return self.statuses.get(key=self.key)

    async def assign(self, status, state):
        status.state = state
        status.save()

    async def update(self, state, key=None):
        self.statuses.filter(key=key or self.key).update(state=state)

    async def add(self, note):
        self.rows.create(key=self.key, note=note)

    add_in_new_session = add
    update_in_new_session = update

    async def list_notes(self):
        return [row.note for row in self.rows.filter(key=self.key)]

    async def execute(self, sql):
        with self.db.connection.cursor() as cursor:
            cursor.execute(sql)

    async def get_or_create(self, note):
        self.rows.get_or_create(key=self.key, note=note)

    async def read(self):
        self.rows.count()

    async def commit(self):
        """Do nothing: a plain task is in autocommit mode."""

    def savepoint(self):
        return enter(self.db.transaction.atomic())

    transaction = savepoint

    async def once(self, harness, name):
        return harness.once(name)
