"""Group 2: the whole worker dies."""

from tests.campaigns.failures.case import Case, Send
from tests.campaigns.failures.rig import Rig
from tests.rigs.proxy import Proxy
from tests.rigs.workers import until


def kill_during_job(rig: Rig) -> None:
    rig.wait_until_running()
    assert rig.worker is not None
    rig.worker.kill()
    rig.worker.start()


def revive(rig: Rig) -> None:
    """Restart the worker whenever it dies: until there is a dead letter or, on plain Celery, for about 20 seconds."""
    assert rig.worker is not None
    for _ in range(900 if rig.harness else 200):
        rig.wait(0.1)
        if not rig.worker.alive:
            rig.worker.kill()
            rig.worker.launch()  # the job may kill it again as soon as it is ready
            until(lambda: rig.worker.has_logged(" ready.") or not rig.worker.alive, 120)
        if rig.harness and rig.state.letters():
            return


def behind_a_proxy(rig: Rig) -> None:
    proxy = rig.extra["proxy"] = Proxy(rig.url)
    rig.worker = rig.make_worker(rig.case, broker=proxy.url)
    rig.worker.start()
    rig.extra["handed"] = proxy.swallow("credit")


def kill_during_delivery(rig: Rig) -> None:
    assert rig.worker is not None
    assert rig.extra["handed"].wait(30), "the broker did not deliver the message"
    rig.worker.kill()
    rig.extra["proxy"].close()
    rig.start_worker(rig.case)


CASES = [
    Case(
        "worker killed once",
        2,
        "SIGKILL to the whole worker during a job",
        [Send("credit", {"pause": 1.5})],
        inject=kill_during_job,
    ),
    Case(
        "worker killed as the broker hands it a message",
        2,
        "SIGKILL to the whole worker while the message is on its way from the broker",
        before=behind_a_proxy,
        inject=kill_during_delivery,
        starts=True,
    ),
    Case(
        "job that kills its worker each time",
        2,
        "SIGKILL to the worker by the job, whenever it runs; the next job waits behind it",
        [Send("dies", {"how": "worker"}), Send("credit")],
        1,
        {"crashed": 1},
        inject=revive,
        seconds=60,
        settings={"harness_max_deliveries": 3},
        options=["--concurrency=1"],
    ),
    Case(
        "job that kills its worker beside three others",
        2,
        "SIGKILL to the worker by the job, whenever it runs; three longer jobs run beside it",
        [Send("credit", {"pause": 2.0}, count=3), Send("dies", {"how": "worker", "pause": 0.5})],
        3,
        {"crashed": 1},
        inject=revive,
        seconds=90,
        settings={"harness_max_deliveries": 3},
        options=["--concurrency=4"],
    ),
]
