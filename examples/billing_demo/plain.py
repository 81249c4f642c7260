"""The same payments on plain Celery, written with ordinary care: `acks_late`, retries and an idempotency key.

It also skips a payment that its table shows as finished, and its sweep locks the subscriptions.
"""

import os

import httpx2
from celery import Celery
from sqlalchemy import create_engine, make_url, text

from examples.billing_demo.timing import CLIENT_TIMEOUT, RECOVERY, RETRY_DELAY, SWEEP_INTERVAL

engine = create_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg2"))
app = Celery("plain", broker=os.environ["PLAIN_BROKER"])
app.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    broker_transport_options={"visibility_timeout": RECOVERY},
    beat_schedule={"renewals": {"task": "renew", "schedule": SWEEP_INTERVAL}},
)


def settle(name: str) -> None:
    with engine.begin() as connection:
        due = text("SELECT * FROM payments WHERE name = :name AND state = 'due' FOR UPDATE")
        if (payment := connection.execute(due, {"name": name}).first()) is None:
            return
        kind, owner = (
            ("refunds", {"charge": payment.refund_of})
            if payment.refund_of
            else ("charges", {"customer": payment.customer})
        )
        response = httpx2.post(
            f"{os.environ['PROVIDER_URL']}/v1/{kind}",
            json={**owner, "amount": payment.cents, "metadata": {"name": name}},
            headers={"Idempotency-Key": name},
            timeout=CLIENT_TIMEOUT,
        )
        result = (response if response.status_code == 402 else response.raise_for_status()).json()
        record = text("UPDATE payments SET state = :status, provider_id = :id WHERE name = :name")
        connection.execute(record, {"status": result["status"], "id": result["id"], "name": name})


def renew() -> None:
    request = text("""
        WITH due AS (
            UPDATE subscriptions SET renews_on = renews_on + 30 WHERE renews_on <= current_date RETURNING *
        )
        INSERT INTO payments (name, customer, cents)
        SELECT concat('renewal-', id, '-', renews_on - 30), customer, cents FROM due RETURNING name
    """)
    with engine.begin() as connection:
        names = connection.scalars(request).all()
    for name in names:
        app.send_task("settle", [name])


app.task(name="settle", autoretry_for=(Exception,), max_retries=10, default_retry_delay=RETRY_DELAY)(settle)
app.task(name="renew")(renew)
