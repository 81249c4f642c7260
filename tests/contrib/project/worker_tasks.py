"""A task module that no view imports."""

from pydantic import SecretStr
from shop.celery import harness


@harness.job(name="rotate")
def rotate(user: str, password: SecretStr) -> None: ...
