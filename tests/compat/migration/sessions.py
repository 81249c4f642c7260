"""Database sessions around a migration: an idle transaction, busy workers and an operator's psql."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from uuid import uuid4

import psycopg2

from harness.dev import postgres
from harness.relay.leasing import Dispatch
from harness.store.fence import FenceState, Key
from tests.rigs.dead_letters import SERVICE, Place, arrival
from tests.rigs.workers import until


@contextmanager
def report(url: str, statement: str = "SELECT count(*) FROM core.processed_jobs") -> Iterator[int]:
    """Leave a session idle in a transaction, and provide its PID."""
    with closing(psycopg2.connect(url, application_name="quarterly report")) as connection:
        with connection.cursor() as cursor:
            cursor.execute(statement)
        yield connection.get_backend_pid()


class Workers:
    """Sessions that imitate workers and relays."""

    def __init__(self, place: Place) -> None:
        self.place, self.count = place, 0
        self.errors: list[BaseException] = []
        self._stop = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        works = (self._job, self._relay, self._defer)
        threads = [threading.Thread(target=self._loop, args=(work,)) for work in works]
        for thread in threads:
            thread.start()
        try:
            until(lambda: self.count > 30, 120, "they work")
            yield
            before = self.count
            until(lambda: self.count > before + 30, 120, "the workers continue")
        finally:
            self._stop.set()
            for thread in threads:
                thread.join()
        assert self.errors == []

    def _loop(self, work: Callable[[], None]) -> None:
        try:
            while not self._stop.wait(0.005):
                work()
        except BaseException as error:
            self.errors.append(error)

    def _job(self) -> None:
        with self.place.database.begin() as session:
            assert self.place.store.fence.take(session, Key(uuid4().hex, "billing/pay"), FenceState.DONE, relayed=False)
        self.count += 1

    def _relay(self) -> None:
        with self.place.database.begin() as session:
            Dispatch(self.place.store.inbox).lease(session, SERVICE, limit=1, lease=0.01, longest=0.01)

    def _defer(self) -> None:
        key = Key(uuid4().hex, "billing/pay")
        with self.place.database.begin() as session:
            self.place.store.fence.take(session, key, FenceState.WAITING, relayed=False)
            self.place.store.inbox.add(session, arrival(key.job_id), fresh=True)


def psql(url: str, statements: str) -> None:
    """Run psql as docs/howto/upgrades.md describes."""
    command = [str(postgres.find_binaries(None) / "psql"), "--no-psqlrc", "--quiet", "-v", "ON_ERROR_STOP=1", url]
    done = subprocess.run(command, input=statements, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
