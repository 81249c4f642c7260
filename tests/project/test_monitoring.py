"""`harness.monitoring` offers the names that the guides import, and loads only what each needs."""

import subprocess
import sys

import pytest

from harness import monitoring
from harness.outcomes import outcome


def test_every_event_is_exported() -> None:
    events = {each for each in vars(outcome).values() if isinstance(each, type) and issubclass(each, outcome.Event)}
    assert events <= {getattr(monitoring, name) for name in monitoring.__all__}


def test_unknown_name_raises_attribute_error() -> None:
    assert not hasattr(monitoring, "exposition")


@pytest.mark.process
def test_each_name_needs_only_its_own_extra() -> None:
    code = """if True:
        import sys
        sys.modules.update(fastapi=None, starlette=None, prometheus_client=None)  # as if they were not installed
        from celery import Celery
        from harness import Harness
        Harness(Celery("shop"))
        assert "harness.monitoring" not in sys.modules
        from harness.monitoring import Event, Identity, JobDead, Permission
        del sys.modules["prometheus_client"]
        from harness.monitoring import AsgiApp, ServiceMetrics, wsgi_app
    """
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
