from tests.delivery.conftest import runner
from tests.testing.conftest import app, harness, harness_app, harness_database_url

__all__ = ["app", "harness", "harness_app", "harness_database_url", "runner"]
