"""The database, the Celery app and its harness."""

import os

from celery import Celery
from celery.schedules import crontab
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from harness import Harness

url = make_url(os.environ.get("DATABASE_URL", "postgresql:///billing"))
engine = create_async_engine(url.set(drivername="postgresql+asyncpg"))
SessionLocal = async_sessionmaker(engine, expire_on_commit=False)

app = Celery(
    "billing",
    broker="harness://",  # or the URL of Redis or RabbitMQ
    include=["billing.payments", "billing.webhooks"],
    changes={
        "task_default_queue": "billing",
        "task_time_limit": 120,
        "beat_schedule": {
            "renewals": {"task": "billing.payments.renew_subscriptions", "schedule": 300},
            "pending": {"task": "billing.payments.check_pending_payments", "schedule": crontab(hour=4, minute=0)},
        },
    },
)
harness = Harness(app, sessions=SessionLocal)
