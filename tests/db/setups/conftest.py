import secrets

import pytest

from tests.rigs.servers import run_sql


@pytest.fixture(scope="module")
def create_role(postgres_url):
    """Return a function that creates a role whose password is its name. Roles outlive the tests' databases."""
    names = []

    def create(options=""):
        name = f"role_{secrets.token_hex(4)}"
        run_sql(postgres_url, f"CREATE ROLE {name} LOGIN PASSWORD '{name}' {options}")
        names.append(name)
        return name

    yield create
    for name in names:
        run_sql(postgres_url, f"DROP ROLE {name}")
