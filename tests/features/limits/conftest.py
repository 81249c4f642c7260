from tests.testing.conftest import app, harness, harness_app, harness_database_url

__all__ = ["app", "harness", "harness_app", "harness_database_url"]
