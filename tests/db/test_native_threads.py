"""A library that one thread is still importing must not end another thread of the worker."""

import subprocess
import sys
import time
from types import ModuleType

import pytest

from harness.db.native_threads import call_blocking, get_native
from harness.observe.reports import get_sentry_client
from tests.rigs.workers import ROOT


def test_module_that_is_being_imported_counts_as_unused(monkeypatch):
    for name in ("gevent.monkey", "sentry_sdk"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    assert call_blocking(lambda: 7) == 7
    assert get_native("time", "sleep", time.sleep) is time.sleep
    assert get_sentry_client() is None


@pytest.mark.process
def test_masking_imports_neither_sentry_nor_gevent():
    program = (
        "import sys; from harness.arguments.redaction import is_credential; "
        "print(is_credential('session'), {'sentry_sdk', 'gevent'} & {*sys.modules})"
    )
    assert subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True) == "True set()\n"
