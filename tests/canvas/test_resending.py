"""Sending the same canvas object several times gives each run new IDs."""

import json
from collections.abc import Callable
from typing import Any

import pytest
from celery import VERSION, Celery, chain, chord, group
from kombu.utils import json as celerys_json

from harness import Harness
from harness.testing.sent import Sent, captured


def job(n: int = 0) -> Any:
    return APP.signature("job", kwargs={"n": n})


def plain() -> Any:
    return APP.signature("plain")


def linked(canvas: Any) -> Any:
    canvas.link(job() | job())
    canvas.link_error(job())
    return canvas


APP = Celery("again", broker="memory://", backend="cache+memory://", set_as_current=False)
APP.conf.task_allow_error_cb_on_chord_header = True  # else Celery warns
CANVASES: dict[str, Callable[[], Any]] = {
    "a job": job,
    "a job with links": lambda: linked(job()),
    "a chain": lambda: job() | job(),
    "a chain of one": lambda: chain(job()),
    "a chain that begins with a plain task": lambda: plain() | job(),
    "a chain that ends with one": lambda: job() | plain(),
    "a chain with links": lambda: linked(job() | job()),
    "a chain in a chain": lambda: chain(job(), chain(job(), chain(job()))),
    "a chain of one signature": lambda: (lambda same: same | same | same)(job()),
    "a chain that ends with a group": lambda: job() | group(job(), job()),
    "a chain that ends with a chord": lambda: job() | chord([job(), job()], job()),
    "a chain that becomes a chord": lambda: chain(job(), group(job(), job()), job(), job()),
    "a chord": lambda: chord([job(), job()], job()),
    "a chord with links": lambda: linked(chord([job(), job()], job())),
    "a chord of groups and chains": lambda: chord(group(job() | job(), chain(job())), job() | job()),
    "a chord in a chord": lambda: chord([chord([job(), job()], job()), job()], job()),
    "a group": lambda: group(job(), job()),
    "a group of chains and chords": lambda: group(job() | job(), chain(job()), chord([job(), job()], job())),
}


# Not a module fixture, which pytest would recreate if tests of another module ran in between.
Harness(APP, service="again", database_url="postgresql://nowhere/again")


@Harness.of(APP).job(name="job", shared=False)
def the_job(n: int = 0) -> int:
    return n


@APP.task(name="plain", shared=False)
def the_plain_task() -> None: ...


def send(canvas: Any, **options: Any) -> set[str]:
    """Send the canvas and return all task and group IDs in its messages."""
    sent: list[Sent] = []
    with captured(APP, sent.append):
        canvas.apply_async(**options)
    return {one.job_id for one in sent}.union(*(ids_in(json.loads(one.received.message.body)) for one in sent))


def ids_in(value: Any) -> set[str]:
    if isinstance(value, dict):
        found = {value["task_id"]} if value.get("task_id") else set()
        return found.union(*map(ids_in, value.values()))
    return set().union(*map(ids_in, value)) if isinstance(value, list) else set()


@pytest.mark.parametrize("name", CANVASES)
def test_each_send_gets_new_ids(name: str) -> None:
    canvas = CANVASES[name]()
    before = celerys_json.dumps(canvas)
    first, second, third = (send(canvas) for _ in range(3))
    assert len(first) == len(second) == len(third) > 0
    assert len(first | second | third) == 3 * len(first)
    if VERSION >= (5, 7) or not isinstance(canvas, chord):  # earlier versions freeze a chord's header in place
        assert celerys_json.dumps(canvas) == before, "a sent canvas can be reused in a message or another canvas"


@pytest.mark.parametrize("name", [*CANVASES, "a group of a generator"])
def test_frozen_ids_apply_to_one_send(name: str) -> None:
    canvas = CANVASES[name]() if name in CANVASES else group(job() for _ in range(2))
    canvas.freeze()
    frozen = ids_in(json.loads(celerys_json.dumps(canvas)))
    first, second, third = (send(canvas) for _ in range(3))
    assert frozen & first
    assert len(first) >= len(second) == len(third) > 0  # before Celery 5.7, freezing also gives a nested chain an ID
    assert len(first | second | third) == len(first) + 2 * len(second)


def test_frozen_signature_gets_new_id_in_second_canvas() -> None:
    part = job()
    frozen = part.freeze().id
    assert frozen in send(chord([part, job()], job()))
    assert frozen not in send(chord([job()], group(part, part)))


def test_failed_send_keeps_its_id() -> None:
    part = job()
    frozen = part.freeze().id

    def fail(_: Sent) -> None:
        raise ConnectionError

    with captured(APP, fail), pytest.raises(ConnectionError):
        part.delay()
    assert send(part) == {frozen}
    assert send(part) != {frozen}


@pytest.mark.parametrize("name", ["a chain", "a chain of one", "a chain that ends with a chord"])
def test_explicit_id_is_kept_across_sends(name: str) -> None:
    canvas = CANVASES[name]()
    assert "given" in send(canvas, task_id="given") & send(canvas, task_id="given")
    assert "given" not in send(canvas), "the ID applied only to those two sends"
    assert "its own" in send(canvas.set(task_id="its own")) & send(canvas)


def test_nested_chain_keeps_following_steps() -> None:
    """Celery passes them in the `chain` option."""
    last = job().set(task_id="last")
    assert "last" in send(job() | job(), chain=[last])
