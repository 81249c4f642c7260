"""The app whose receiver is tested: one source, `suite`, of the kind that TEST_KIND names."""

import os

from sqlalchemy.orm import Session

from harness import Attached, Fields, Hmac, Http, PubSub, RedisStream
from harness.brokers import redis_heartbeats
from tests.rigs.apps.standard import app, harness, quick

app.conf.update(
    harness_receive="off",
    harness_receive_batch=int(os.environ.get("TEST_BATCH", "20")),
    harness_attach_store="s3://bucket/attached",
    harness_attach_above=1000,
)
READ = Fields(
    id="body.id",
    without_id="refuse",
    arguments={"number": "body.number", "padding": "body.padding", "report": "body.report"},
    ordering_key="body.key",
)


@harness.job(name="take", policy=quick)
def take(session: Session, number: int, padding: str = "", report: Attached[str] | None = None) -> None: ...


def declare(kind: str) -> None:
    if kind in ("rabbitmq", "redis", "rabbitmq-url", "redis-url"):
        harness.source("suite", job=take, queue="suite", read=READ, url=os.environ.get("SOURCE_URL"))
    if kind == "redis-stream":
        stream = RedisStream(
            url=os.environ["BROKER_URL"], stream="suite", group="g", body="body", min_idle=3, sweep_every=1
        )
        harness.source("suite", stream, job=take, read=READ)
    if kind == "pubsub":
        harness.source("suite", PubSub("projects/test/subscriptions/suite"), job=take, read=READ)
    if kind == "http":
        harness.source("suite", Http(path="/suite", verify=Hmac.github("secret")), job=take, read=READ)


declare(os.environ["TEST_KIND"])
if "SOURCE_URL" in os.environ:  # without transport options, detecting a dead receiver would take 30 s
    vars(redis_heartbeats)["TIMEOUT"] = 2.0
