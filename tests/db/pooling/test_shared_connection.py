"""Native threads take turns on the shared connection in a process that gevent has patched."""

import subprocess
import sys

import pytest

PROGRAM = """
from gevent import get_hub, monkey

monkey.patch_all()
from harness.db.pooling.shared_connection import SharedConnection
from types import SimpleNamespace

shared, sleep, holders = SharedConnection(SimpleNamespace(quota=None)), monkey.get_original("time", "sleep"), []


def take_turns(name):
    for _ in range(200):
        with shared.acquire():
            holders.append(name)
            sleep(0.0001)
            assert holders[-1] == name


for thread in [get_hub().threadpool.spawn(take_turns, name) for name in range(3)]:
    thread.get()
print(len(holders))
"""


@pytest.mark.process
def test_no_thread_misses_its_turn_under_gevent():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120)
    assert done.stdout == "600\n", done.stderr


FAILING_CALL = """
from gevent import monkey

monkey.patch_all()
from harness.db.native_threads import call_blocking

try:
    call_blocking(lambda: {}["expected"])
except KeyError as error:
    print(error)
"""


@pytest.mark.process
def test_blocking_call_raises_in_its_caller_without_a_traceback_under_gevent():
    done = subprocess.run([sys.executable, "-c", FAILING_CALL], capture_output=True, text=True, timeout=120)
    assert done.stdout == "'expected'\n", done.stderr
    assert "Traceback" not in done.stderr
