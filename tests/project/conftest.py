import pytest

from tests.rigs.clean_environment import CleanEnvironment, build_wheel


@pytest.fixture
def terminal(tmp_path, tmp_path_factory, pytestconfig):
    """A terminal whose environment has only what the test installs with `pip install`."""
    folder = tmp_path_factory.getbasetemp()
    shared = folder.parent if hasattr(pytestconfig, "workerinput") else folder
    return CleanEnvironment(tmp_path, build_wheel(shared))
