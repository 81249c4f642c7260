"""Django jobs that save rows until their soft time limit. `ADAPTER` selects the driver."""

from contextlib import nullcontext

from celery.exceptions import SoftTimeLimitExceeded

from harness import Job
from tests.transaction.backends import Row, app, harness

from django.db import connection, transaction  # isort: skip

__all__ = ["app"]

#: Statements that outlast the limit: one sends nothing, and one sends its first rows at once.
SLOW = {
    "silent": "SELECT pg_sleep(2)",
    "partial": "SELECT repeat('x', 100000), pg_sleep(CASE n WHEN 5 THEN 2 ELSE 0 END) FROM generate_series(1, 5) n",
}


@harness.job(name="save_rows", soft_time_limit=1, time_limit=60, max_retries=0)
def save_rows(job: Job, slow: str, has_blocks: bool) -> None:
    try:
        for number in range(3):
            block = transaction.atomic() if has_blocks else nullcontext()
            with block, transaction.atomic(savepoint=False):  # the second is as in Model.save()
                Row.objects.create(job_id=job.id, note=str(number))
                if number == 2:
                    connection.cursor().execute(SLOW[slow])
    except SoftTimeLimitExceeded:
        pass
