"""A base class that reads an argument by position, and a handler to use it with."""

from sqlalchemy.orm import Session

from harness import JobTask


class ReadsPosition(JobTask):
    def __call__(self, *args, **kwargs):
        self.account = args[1]
        return super().__call__(*args, **kwargs)


def pay(db: Session, account: int) -> None: ...
