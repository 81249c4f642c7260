"""Invalid keys, rates and combinations are rejected as early as possible."""

import pickle
from datetime import timedelta
from uuid import uuid4

import pytest
from celery import Celery, chain, chord
from sqlalchemy.orm import Session

from harness import Batch, Harness, Limit, RetryLater, Unique, UsageError
from harness.core.errors import ConfigError
from harness.features.limits.values import Allowance, Meter, parse_rate


def index(doc_id: int, org: str = "acme"): ...
def index_all(session: Session, docs: Batch[int]): ...


@pytest.fixture
def offline():
    app = Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    yield Harness(app, database_url="postgresql:///none")
    app.close()


@pytest.fixture
def define(offline):
    return lambda function=index, **given: offline.job(name=f"job-{uuid4()}", shared=False, **given)(function)


@pytest.mark.parametrize(
    ("rate", "spacing"), [("10/s", 0.1), ("3600/h", 1), ("100/5m", 3), ("0.5/s", 2), (" 1 / Day", 86_400)]
)
def test_rate_is_parsed(rate, spacing):
    assert parse_rate(rate) == pytest.approx(spacing)


@pytest.mark.parametrize("rate", ["", "10", "0/s", "-1/s", "ten/s", "10/fortnight", "1/0s", "inf/s", "1/2000w", 10])
def test_malformed_rate_is_rejected(rate):
    with pytest.raises(UsageError, match=r"Limit\('api'\): rate must be .* such as \"10/s\""):
        Limit("api", rate=rate)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Limit("api"), "limits nothing"),
        (lambda: Limit("api:{org}", concurrency=1), "Put what varies in the key"),
        (lambda: Limit("api", concurrency=0), "whole number from 1"),
        (lambda: Limit("api", concurrency=True), "whole number from 1"),
        (lambda: Limit("api", concurrency=1, burst=5), "burst= applies to a rate"),
        (lambda: Limit("api", key=7, concurrency=1), "key must be a template"),
        (lambda: Unique(""), "key must be a template"),
        (lambda: Unique(debounce="5s"), "debounce must be a number"),
        (lambda: Unique(debounce=float("nan")), "debounce must be a number"),
        (lambda: Unique(max_wait=5), "Set debounce="),
        (lambda: Unique(debounce=timedelta(minutes=1), max_wait=5), "cannot be less than debounce"),
        (lambda: Unique(while_running="drop"), '"wait" or "skip"'),
        (lambda: RetryLater(5, hold="api"), "hold must be a harness.Limit"),
    ],
)
def test_invalid_value_is_rejected(make, message):
    with pytest.raises(UsageError, match=message):
        make()


ONE = Limit("one", concurrency=1)


@pytest.mark.parametrize(
    ("function", "given", "message"),
    [
        (index, {"unique": "doc:{docid}"}, "unique= uses 'docid'"),
        (index, {"unique": "doc:{doc_id"}, "unique must be a template"),
        (index, {"unique": lambda user: user}, "unique= uses 'user'"),
        (index, {"unique": "{doc_id}", "together": 5}, "cannot be combined with together"),
        (index, {"unique": "{doc_id}", "on_dead": "block"}, "ordering keys"),
        (index_all, {"unique": Unique()}, "cannot be combined with together= or Batch"),
        (index_all, {"limits": [ONE]}, "cannot be combined with together= or Batch"),
        (index, {"limits": [Limit("api", key="{user}", rate="1/s")]}, r"Limit\('api'\): key= uses 'user'"),
        (index, {"limits": [ONE, "10/s"]}, "contains '10/s'"),
        (index, {"limits": [ONE, ONE]}, "two limits named 'one'"),
    ],
)
def test_invalid_definition_is_rejected(define, function, given, message):
    with pytest.raises(UsageError, match=message):
        define(function, **given)


def test_definitions_of_one_limit_must_agree(define):
    define(limits=Limit("api", key="{org}", rate="60/m"))
    define(limits=[Limit("api", key=lambda doc_id: doc_id, rate="1/s", burst=1)])
    with pytest.raises(ConfigError, match=r"'api' is 2/s per key for job .* but 60/m per key"):
        define(limits=[Limit("api", key="{org}", rate="2/s")])


def test_unique_job_cannot_be_sent_with_callbacks_or_an_ordering_key(offline, define):
    job, other = define(unique="{doc_id}"), define()
    for send in (
        lambda: job.apply_async((1,), link=other.s()),
        lambda: job.apply_async((1,), link_error=other.s()),
        lambda: chain(job.si(1), other.si(2)).delay(),
        lambda: chord([job.si(1), job.si(2)], other.si(3)).delay(),
        lambda: offline.enqueue(Session(), job.s(1).set(link=other.s())),
    ):
        with pytest.raises(UsageError, match="cannot have callbacks"):
            send()
    with pytest.raises(UsageError, match="cannot have an ordering key"):
        offline.enqueue(Session(), job, 1, ordering_key="a")
    chain(other.si(1), job.si(2)).delay()


def test_hold_survives_pickling():
    error = RetryLater(5, hold=Limit("api", key=lambda org: org, rate="1/s"))
    assert pickle.loads(pickle.dumps(error)).holds == ("api",)


def test_meter_permits_a_burst_and_then_the_rate():
    allowance = Allowance(rate="2/s", burst=3)
    assert Meter().schedule(allowance, horizon=1, most=99) == [0, 0, 0, 0.5, 1]
    assert Meter(held=10).schedule(allowance, horizon=10.5, most=99) == [10, 10, 10, 10.5]
    assert Meter(debt=3600, spacing=3600).get_wait(Allowance(rate="1/s")) == 1
    assert Meter(debt=3599, spacing=3600, age=1).get_wait(Allowance(rate="1/s")) == 0
