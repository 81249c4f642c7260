from tests.delivery.ordering.conftest import lane

__all__ = ["lane"]
