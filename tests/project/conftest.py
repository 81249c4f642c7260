import gc
import sys

import pytest

from tests.rigs.clean_environment import CleanEnvironment, build_wheel


@pytest.fixture
def terminal(tmp_path, tmp_path_factory, pytestconfig):
    """A terminal whose environment has only what the test installs with `pip install`."""
    folder = tmp_path_factory.getbasetemp()
    shared = folder.parent if hasattr(pytestconfig, "workerinput") else folder
    return CleanEnvironment(tmp_path, build_wheel(shared))


@pytest.fixture(autouse=True)
def _parse_without_finalizers(request):
    """Before Python 3.11.5, `ast.parse` raises SystemError if a finalizer formats a traceback in the middle of it."""
    if sys.version_info < (3, 11, 5) and request.node.get_closest_marker("unit"):
        gc.disable()
    yield
    gc.enable()
