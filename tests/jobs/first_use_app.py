"""A web process whose first requests arrive together: `python -m tests.jobs.first_use_app DEFINITION PROCESS CALL…`.

It prints the errors of its threads as JSON.
"""

import asyncio
import faulthandler
import json
import os
import sys
import threading
import traceback

from celery import Celery, chain, group, shared_task
from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import Session, sessionmaker

from harness import JobTask

THREADS = 40
definition, process, *calls = sys.argv[1:]
url = os.environ["DATABASE_URL"]
sessions = sessionmaker(create_engine(make_url(url).set(drivername="postgresql+psycopg2")))
app = Celery("shop", broker="harness://", task_cls=JobTask if definition == "task_cls" else None)
app.conf.task_default_queue = "shop"
app.set_default()


def get_harness():
    from harness import Harness

    return Harness.of(app)


if definition == "undeclared":
    app.conf.harness_database_url = url
else:
    from harness import Harness

    Harness(app, sessions=sessions)


def credit(session: Session, points: int) -> None:
    pass


class Credit(JobTask):
    name = "credit"

    def run(self, session: Session, points: int) -> None:
        pass


job = {
    "base": lambda: app.task(base=JobTask, name="credit")(credit),
    "undeclared": lambda: app.task(base=JobTask, name="credit")(credit),
    "task_cls": lambda: app.task(name="credit")(credit),
    "shared_task": lambda: shared_task(base=JobTask, name="credit")(credit),
    "harness.job": lambda: get_harness().job(name="credit")(credit),
    "register_task": lambda: app.register_task(Credit()),
}[definition]()


def in_transaction(call):
    def run():
        with sessions.begin() as session:
            call(get_harness(), session)

    return run


def send_on_commit(harness, session):
    with harness.sending(session):
        job.delay(1)


def receive(harness, session):
    from harness import Incoming

    harness.receive(session, job, Incoming(id=threading.current_thread().name, arguments={"points": 1}))


#: Each of these stores one message.
SENDS = {
    "delay": lambda: job.delay(1),
    "apply_async": lambda: job.apply_async((1,), countdown=60),
    "signature": lambda: job.s(1).delay(),
    "by_name": lambda: app.tasks["credit"].delay(1),
    "chain": lambda: chain(job.si(1), job.si(2)).delay(),
    "group": lambda: group(job.si(1)).delay(),
    "enqueue": in_transaction(lambda harness, session: harness.enqueue(session, job, 1)),
    "enqueue_many": in_transaction(lambda harness, session: harness.enqueue_many(session, [job.s(1)])),
    "sending": in_transaction(send_on_commit),
    "receive": in_transaction(receive),
}
OTHERS = {
    "call": lambda: job(None, 1),
    "apply": lambda: job.apply((1,), throw=True),
    "once": in_transaction(lambda harness, session: harness.once(session, "step", job_id=os.urandom(8).hex())),
    "status": lambda: get_harness().status("unknown", task=job),
    "status_many": lambda: get_harness().status_many(["unknown"]),
    "astatus": lambda: asyncio.run(get_harness().astatus("unknown")),
    "cancel": lambda: get_harness().cancel("unknown", task=job, actor="tests", reason="a test"),
    "dead_letters": lambda: get_harness().dead_letters(actor="tests").list(),
    "jobs": lambda: get_harness().jobs()["credit"],
}


def call_despite_proxy(call):
    """Celery's own proxy of a lazy task has a rare race, which a plain task meets too. It precedes the send."""
    try:
        call()
    except AttributeError as error:
        if "'_Proxy__" not in str(error):
            raise
        call()


def serve():
    faulthandler.dump_traceback_later(120, exit=True)
    sys.setswitchinterval(1e-4)
    known = SENDS | OTHERS
    names = calls or [*known]
    chosen = [names[number % len(names)] for number in range(THREADS)]
    barrier = threading.Barrier(THREADS)
    errors = []

    def request(name):
        barrier.wait()
        try:
            call_despite_proxy(known[name])
        except Exception:
            errors.append(traceback.format_exc())

    threads = [threading.Thread(target=request, args=(name,)) for name in chosen]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    print(json.dumps({"errors": errors, "sends": sum(name in SENDS for name in chosen)}), flush=True)


if process == "forked" and (child := os.fork()):
    os.waitpid(child, 0)
else:
    serve()
os._exit(0)
