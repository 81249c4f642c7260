"""A send does what it says, on a real worker, or is refused: its options, its later steps and its values."""

import hashlib
import secrets
import threading
from dataclasses import dataclass, field
from datetime import date
from uuid import UUID, uuid4

import pytest
from celery import chain, chord, group
from kombu.exceptions import EncodeError
from pydantic import BaseModel, PrivateAttr, SecretStr, field_validator, model_validator
from sqlalchemy.orm import Session

from harness import Attached, Job, UsageError
from tests.rigs.apps.shop import load, note, run
from tests.rigs.workers import until


@dataclass
class Login:
    user: str
    password: SecretStr = field(compare=False)


@dataclass
class Event:
    kind: str
    id: UUID = field(default_factory=uuid4, compare=False)


@dataclass
class Refund:
    cents: int
    is_random: bool

    def __post_init__(self):
        self.key = uuid4() if self.is_random else f"refund-{self.cents}"
        self.itself = self


class EqualById(BaseModel):
    id: int
    token: SecretStr

    def __eq__(self, other):
        return isinstance(other, EqualById) and self.id == other.id


class Client(BaseModel):
    name: str
    _tenant: str = PrivateAttr("none")
    _lock: object = PrivateAttr(default_factory=threading.Lock)


class Signup(BaseModel):
    password: str

    @model_validator(mode="before")
    @classmethod
    def hash_password(cls, data):
        salt = secrets.token_hex(4)
        data["password"] = f"{salt}${hashlib.sha256((salt + data['password']).encode()).hexdigest()}"
        return data


class Price(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def to_cents(cls, amount):
        return amount * 100


ROUTES = {
    "apply_async": lambda task, job_id: task.apply_async([None], task_id=job_id),
    "send_task": lambda task, job_id: task.app.send_task(task.name, [None], task_id=job_id),
    "enqueue": lambda task, job_id: task.harness.enqueue(task, None, job_id=job_id),
    "enqueue_many": lambda task, job_id: task.harness.enqueue_many([task.s(None).set(task_id=job_id)]),
}


def define(shop):
    job = shop.harness.job

    @job(name="step", shared=False)
    def step(session: Session, *_, label: str) -> int:
        note(session, label, "ran")
        return 1

    @shop.harness.app.task(name="echo", shared=False)
    def echo(_, value):
        return value

    @job(name="poll", shared=False, bind=True)
    def poll(self, job: Job, next_id: str | None, route: str = "") -> None:
        if next_id:
            ROUTES[route](self, next_id)

    @job(name="log_in", shared=False)
    def log_in(login: Login | EqualById) -> None: ...

    @job(name="record", shared=False)
    def record(session: Session, job: Job, event: Event, client: Client) -> None:
        note(session, job.id, f"{event.id} {client._tenant}")

    @job(name="pay_back", shared=False)
    def pay_back(session: Session, job: Job, refund: Refund) -> None:
        note(session, job.id, refund.key)

    @job(name="sign_up", shared=False)
    def sign_up(session: Session, job: Job, signup: Signup, day: date | None = None) -> None:
        note(session, job.id, signup.password)

    @job(name="quote", shared=False)
    def quote(session: Session, job: Job, price: Attached[Price]) -> None:
        note(session, job.id, price.read().cents)


app = load(define)


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory):
    with run(define, servers, tmp_path_factory.mktemp("sends"), result_backend=servers.redis_url()) as shop:
        yield shop


@pytest.mark.parametrize("option", [{"job_id": "a"}, {"delay": 5}, {"ordering_key": "a"}])
@pytest.mark.parametrize("send", ["apply_async", "apply"])
def test_option_of_enqueue_is_rejected(shop, option, send):
    with pytest.raises(UsageError, match=rf"only harness.enqueue\(\) supports {next(iter(option))}="):
        getattr(shop.step, send)(kwargs={"label": "unsent"}, **option)


@pytest.mark.parametrize("option", [{"job_id": "a"}, {"delay": 5}, {"ordering_key": "a", "task_id": "a"}])
def test_option_of_enqueue_is_rejected_for_a_job_that_is_sent_by_name(shop, option):
    with pytest.raises(UsageError, match=rf"only harness.enqueue\(\) supports {next(iter(option))}="):
        shop.step.app.send_task("step", kwargs={"label": "unsent"}, **option)


@pytest.mark.parametrize("route", ROUTES)
def test_job_that_sends_itself_under_its_own_id_is_a_dead_letter(shop, route):
    shop.poll.apply_async([route, route], task_id=route, ignore_result=True)
    assert shop.wait_for_outcomes(route, 1) == ["dead"]
    assert "under its own ID" in shop.state.letter(route).error_message


@pytest.mark.parametrize("route", ROUTES)
def test_job_that_sends_itself_under_a_new_id_runs_again(shop, route):
    shop.poll.apply_async([f"{route}-2", route], task_id=f"{route}-1", ignore_result=True)
    assert shop.wait_for_outcomes(f"{route}-2", 1) == ["completed"]


SHAPES = {
    "chain": lambda first, step: chain(first(), step(), step()),
    "nested": lambda first, step: chain(chain(step(is_counted=False), first()), chain(step(), step())),
    "group inside": lambda first, step: chain(first(), group(step(), step()), step()),
    "chord": lambda first, step: chord([first(), first()], step()),
    "chord and more": lambda first, step: chain(group(first(), first()), step(), step()),
    "chain in a group": lambda first, step: group(chain(first(), step()), chain(first(), step())),
}


def send_canvas(shop, shape, name, job_id):
    """Send a canvas and wait for it. Return the labels of the steps that follow a job with an ID."""
    labels, firsts = [], []

    def step(is_counted=True):
        labels.extend([f"{name} {len(labels)}"] if is_counted else [])
        return shop.step.s(label=labels[-1] if is_counted else "other")

    def first():
        firsts.append(job_id and f"{job_id} {len(firsts)}")
        return step(is_counted=False).set(**{"task_id": firsts[-1]} if job_id else {})

    SHAPES[shape](first, step).apply_async().get(timeout=60)
    return labels


@pytest.mark.parametrize("shape", SHAPES)
def test_steps_after_a_job_with_an_id_run_once(shop, shape):
    name = uuid4().hex
    for _ in range(2):
        labels = send_canvas(shop, shape, name, job_id=name)
    until(lambda: not shop.state.sql("SELECT FROM core.inbox"), 60)
    send_canvas(shop, shape, "flush", job_id=None)  # the duplicates are ahead of it in the queue
    assert [shop.notes(label) for label in labels] == [["ran"]] * len(labels)


@pytest.mark.parametrize("job_ids", [(None, None), ("one", "other")], ids=["no ID", "another ID"])
def test_steps_of_another_chain_run_again(shop, job_ids):
    name = uuid4().hex
    for job_id in job_ids:
        labels = send_canvas(shop, "chain", name, job_id and f"{name} {job_id}")
    assert [shop.notes(label) for label in labels] == [["ran", "ran"]] * 2


@pytest.mark.parametrize("is_known", [True, False])
def test_plain_task_after_a_job_with_an_id_returns_its_own_result(shop, monkeypatch, is_known):
    if not is_known:
        monkeypatch.delitem(shop.harness.app.tasks, "echo")
    first = shop.step.s(label="other").set(task_id=uuid4().hex)
    results = [chain(first, shop.harness.app.signature("echo", [value])).delay().get(timeout=60) for value in (2, 3)]
    assert results == [2, 3]


def test_id_of_a_step_that_the_sender_does_not_define_ignores_the_order_of_keys(shop, monkeypatch):
    monkeypatch.delitem(shop.harness.app.tasks, "echo")
    first = shop.step.s(label="other").set(task_id=uuid4().hex)
    values = ({"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 2, "b": 1})
    one, same, other = (chain(first, shop.harness.app.signature("echo", [value])).delay().id for value in values)
    assert one == same != other


def test_shared_step_gets_no_id_and_the_last_step_takes_that_of_the_chain(shop):
    last = shop.step.s(label="shared")
    for number in range(2):
        first = shop.step.s(label="other").set(task_id=f"first {number}")
        result = chain(first, last).apply_async(task_id=f"whole {number}")
        assert (result.get(timeout=60), result.id, last.id) == (1, f"whole {number}", None)


@pytest.mark.parametrize("login", [Login("ann", SecretStr("hunter2")), EqualById(id=1, token="hunter2")])
def test_secret_that_equality_ignores_is_not_sent_as_asterisks(shop, login):
    with pytest.raises(EncodeError, match="Secrets"):
        shop.log_in.delay(login)


def test_private_attribute_that_was_set_is_not_dropped(shop):
    client = Client(name="a")
    client._tenant = "acme"
    with pytest.raises(EncodeError, match="private attributes"):
        shop.record.delay(Event("paid"), client)


def test_attribute_from_post_init_arrives_unchanged_or_is_rejected(shop):
    with pytest.raises(EncodeError, match="__post_init__"):
        shop.pay_back.delay(Refund(5, is_random=True))
    job_id = shop.pay_back.apply_async([Refund(5, is_random=False)], ignore_result=True).id
    assert until(lambda: shop.notes(job_id), 60) == ["refund-5"]


def test_field_that_equality_ignores_and_untouched_private_attributes_arrive(shop):
    job_id = shop.record.apply_async((event := Event("paid"), Client(name="a")), ignore_result=True).id
    assert until(lambda: shop.notes(job_id), 60) == [f"{event.id} none"]


@pytest.mark.parametrize("day", [None, date(2026, 3, 1)])
def test_random_edit_is_applied_once(shop, day):
    with shop.sessions.begin() as session:
        shop.harness.enqueue(session, shop.sign_up.s({"password": "hunter2"}, day), job_id=(job_id := uuid4().hex))
    salt, _, hashed = until(lambda: shop.notes(job_id), 60)[0].partition("$")
    assert hashed == hashlib.sha256(f"{salt}hunter2".encode()).hexdigest()


def test_conversion_inside_an_attachment_is_applied_once(shop):
    job_id = shop.quote.apply_async([{"cents": 5}], ignore_result=True).id
    assert until(lambda: shop.notes(job_id), 60) == ["500"]


def test_attachment_that_would_be_converted_again_is_rejected(shop):
    with pytest.raises(EncodeError):
        shop.quote.delay(Price(cents=5))
