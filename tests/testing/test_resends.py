"""Test the arguments of a retried or resent job, and the errors that end it, from `delay()` to the dead letter."""

from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest
from celery.exceptions import Ignore
from kombu.exceptions import EncodeError
from pydantic import BaseModel, Field, PrivateAttr, SecretStr

from harness import ConflictingJob, Incoming, Job, OutcomeUnknown, Permanent


class HttpError(Exception): ...


def is_rejection(error):
    return isinstance(error, HttpError) and error.args[0] < 500


@pytest.mark.parametrize(
    ("options", "caught", "is_cause", "reason"),
    [
        ({"permanent": is_rejection}, HttpError(404), False, None),
        ({"permanent": is_rejection}, HttpError(404), True, "permanent"),
        ({"permanent": KeyError}, ExceptionGroup("both", [KeyError()]), False, None),
        ({"autoretry_for": (HttpError,), "dont_autoretry_for": (KeyError,)}, KeyError(), False, None),
        ({"retry": (KeyError,)}, KeyError(), False, None),
        ({}, Permanent("closed"), False, "permanent"),
        ({}, Ignore(), False, "permanent"),
        ({"effects": "external", "time_limit": 30, "unknown": KeyError}, KeyError(), False, "outcome_unknown"),
        ({"effects": "external", "time_limit": 30}, OutcomeUnknown("no answer"), False, "outcome_unknown"),
    ],
)
def test_only_permanent_ignores_an_error_that_was_handled(harness, harness_jobs, options, caught, is_cause, reason):
    @harness.job(name="sync", shared=False, **options)
    def sync() -> None:
        try:
            raise caught
        except Exception as error:
            if is_cause:
                raise HttpError(503) from error
            raise HttpError(503)  # noqa: B904

    harness_jobs.run(sync)
    assert [letter.reason for letter in harness.dead_letters().list()] == ([reason] if reason else [])


class Charge(BaseModel):
    cents: int
    key: UUID = Field(default_factory=uuid4)


@dataclass
class Refund:
    cents: int
    key: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize("model", [Charge, Refund])
@pytest.mark.parametrize("is_enqueued", [False, True])
def test_dictionary_gets_one_value_from_a_factory(harness, harness_jobs, harness_session, model, is_enqueued):
    keys = []

    @harness.job(name="pay", shared=False)
    def pay(job: Job, charges: list[model]) -> None:
        keys.append(charges[0].key)
        if job.attempt == 1:
            raise ConnectionError

    def send(cents):
        if is_enqueued:
            harness.enqueue(harness_session, pay.s([{"cents": cents}]), job_id="order-1")
        else:
            pay.apply_async([[{"cents": cents}]], task_id="order-1")
        harness_jobs.advance(3600)

    send(5), send(5)
    assert (len(keys), len(set(keys)), harness.dead_letters().count()) == (2, 1, 0)
    if is_enqueued:
        with pytest.raises(ConflictingJob):
            send(6)
    else:
        send(6)
        assert harness.dead_letters().count(reason="conflict") == 1


@pytest.mark.parametrize("on_conflict", ["drop", "dead_letter"])
def test_id_alone_decides_with_on_conflict_drop(harness, harness_jobs, on_conflict):
    ran = []

    @harness.job(name="event", shared=False, on_conflict=on_conflict)
    def event(job: Job, pending_webhooks: int) -> None:
        ran.append(pending_webhooks)
        if job.attempt == 1:
            raise ConnectionError

    for counter, seconds in ((3, 0), (2, 3600), (1, 0)):  # while it is new, waits for its retry, and is done
        event.apply_async([counter], task_id="evt_1")
        harness_jobs.advance(seconds)
    letters = harness.dead_letters().list()
    assert (ran, len(letters)) == ([3, 3], 0 if on_conflict == "drop" else 2)
    assert all('on_conflict="drop"' in letter.error_message for letter in letters)


def test_enqueue_and_receive_drop_a_conflict_too(harness, harness_jobs, harness_session):
    @harness.job(name="event", shared=False, on_conflict="drop")
    def event(counter: int) -> None: ...

    assert harness.enqueue(harness_session, event.s(1), job_id="evt_1").is_new
    assert harness.enqueue(harness_session, event.s(2), job_id="evt_1").state == "waiting"
    assert harness.receive(harness_session, event, Incoming(id="evt_1", arguments={"counter": 3})).state == "waiting"
    assert len(harness_jobs.drain()) == 1


class Account(BaseModel):
    token: SecretStr | None = None
    note: str = Field("", exclude=True)
    _region: str = PrivateAttr("eu")


class Order(BaseModel):
    id: int
    accounts: list[Account]


def move(account):
    account._region = "us"
    return account


@pytest.mark.parametrize(
    ("account", "name"),
    [(Account(token="hush"), "token"), (Account(note="hush"), "note"), (move(Account()), "_region")],
)
def test_refused_send_names_the_field(harness, harness_session, account, name):
    harness.app.conf.update(broker_url="memory://", result_backend=None)

    @harness.job(name="ship", shared=False)
    def ship(order: Order) -> None: ...

    order = Order(id=1, accounts=[Account(), account])
    for send in (lambda: ship.delay(order), lambda: harness.enqueue(harness_session, ship, order=order)):
        with pytest.raises(EncodeError, match=rf"another value for order\.accounts\.1\.{name}\. ") as raised:
            send()
        assert "hush" not in str(raised.value)
