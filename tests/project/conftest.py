import pytest

from tests.rigs.clean_environment import CleanEnvironment, build_wheel


@pytest.fixture
def terminal(tmp_path, shared_folder):
    """A terminal whose environment has only what the test installs with `pip install`."""
    return CleanEnvironment(tmp_path, build_wheel(shared_folder))
