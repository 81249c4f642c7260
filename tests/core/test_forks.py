"""Test forks that skip Python's hooks, as uWSGI's do."""

import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.process

PRELUDE = """
    import ctypes, os, signal, threading

    def in_child(function):
        if (pid := ctypes.PyDLL(None).fork()) == 0:
            signal.alarm(120)
            os._exit(0 if function() else 1)
        assert os.waitpid(pid, 0)[1] == 0
"""


def run(code, *arguments):
    script = textwrap.dedent(PRELUDE) + textwrap.dedent(code)
    done = subprocess.run([sys.executable, "-c", script, *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_child_does_not_wait_for_locks_that_the_parent_held():
    run("""
        from harness.core import ids
        from harness.core.forks import PerProcess

        lock = PerProcess(threading.Lock)
        with lock.get(), ids._clock.lock:
            in_child(ids.uuid7)
            in_child(lambda: lock.get().acquire(blocking=False))
    """)


def test_child_keeps_what_it_has_created_itself():
    run("""
        from harness.core.forks import PerProcess

        def create():
            made = []
            PerProcess(lambda: made.append(1)).get()
            return made == [1]

        in_child(create)
    """)


def test_child_leaves_a_reused_descriptor_and_the_parents_session_alone(database):
    code = """
        import sys
        from harness.db.database import Database

        database = Database(sys.argv[1])

        def get_session():
            with database.engine.connect() as connection:
                return connection.exec_driver_sql("SELECT pg_backend_pid()").scalar(), connection.connection.fileno()

        def reuse_descriptor():
            reader, writer = os.pipe()
            os.dup2(writer, descriptor)
            is_new = get_session()[0] != backend
            os.write(descriptor, b"x")
            return is_new and os.read(reader, 1) == b"x"

        backend, descriptor = get_session()
        in_child(reuse_descriptor)
        in_child(lambda: database.dispose() is None)
        assert get_session() == (backend, descriptor)
    """
    run(code, database)
