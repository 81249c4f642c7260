"""An application's base class, with mistakes that pyright must find if celery-types is installed."""

from typing import Any

from celery import Celery

from harness import Harness, Job, JobTask


class Billing(JobTask):
    max_in_flight: int = 5
    currency = "EUR"

    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        print(self.currency, self.request.retries, self.name)
        print(self.curency)  # error
        print(self.reqest)  # error
        self.retyr(countdown=1)  # error


harness = Harness(Celery("shop"))


@harness.job(base=Billing)
def charge(job: Job) -> None:
    print(job.atempt)  # error


harness.enqeue(charge)  # error
