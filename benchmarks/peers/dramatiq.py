"""Dramatiq with its default middleware, which retries failed messages."""

import os

import dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker
from sqlalchemy.orm import Session

from benchmarks.apps.accidents import credit_with
from benchmarks.apps.ledger import LEDGER, new_engine
from benchmarks.peers.commands import run

url = os.environ["CELERY_BROKER_URL"]
if url.startswith("redis"):
    # One command in a thousand requeues the messages of dead workers. The failure phase is too quiet for that.
    broker = RedisBroker(url=url, **({"maintenance_chance": 1_000_000} if "BENCH_FAILURES" in os.environ else {}))
else:
    # No heartbeats, because the workers are suspended while a backlog is sent.
    broker = RabbitmqBroker(url=f"{url.rstrip('/')}/%2F?heartbeat=0")
dramatiq.set_broker(broker)
engine = new_engine(pool_size=8)


@dramatiq.actor(queue_name="bench")
def credit(account_id: int, points: int, sent: float) -> None:
    with Session(engine) as session, session.begin():
        session.execute(LEDGER, {"account_id": account_id, "points": points, "sent": sent})


@dramatiq.actor(queue_name="bench")
def accident(kind: str, number: int) -> None:
    with Session(engine) as session, session.begin():
        credit_with(session, kind, number)


def send(task: str, jobs: list[dict[str, object]]) -> None:
    actor = {"credit": credit, "accident": accident}[task]
    for job in jobs:
        actor.send(**job)


if __name__ == "__main__":
    run(lambda: None, send)
