"""An app with a source, for the test of ``harness dev``: ``-A tests.dev.sourceapp``."""

from sqlalchemy.orm import Session

from tests.dev.devapp import app, book, harness

__all__ = ["app"]

harness.source("letters", job=book, queue="letters")


@harness.job(name="devapp.badly_delayed", retry_backoff=True)  # type: ignore[untyped-decorator]
def badly_delayed(session: Session) -> None:
    """Every program that imports this job warns about its delay."""
