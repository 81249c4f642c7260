from tests.delivery.non_atomic.conftest import site

__all__ = ["site"]
