"""The SQL function compares arguments as Python does, in every state of the existing job."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest
from sqlalchemy.exc import DBAPIError

from harness import ConflictingJob
from harness.arguments.message import digest
from harness.store.fence import FenceState, Key
from tests.jobs.enqueue.conftest import Shop

CALL = "SELECT state FROM core.enqueue('tests', 'echo', 'jobs', kwargs => CAST(:kwargs AS json), job_id => :id)"
DIGEST = "SELECT core.arguments_digest(CAST(:args AS json), CAST(:kwargs AS json))"
NUMBERS = (0, -1, 2**70, -(10**20), 0.1, -0.0, 100.0, 1e14, 999999999999999.9, 1e-4, 1e-5, 1e-7, 5e-324, 1.5e-300)
LETTERS = 'abZ09 "\\/\n\t\r\b\f\x01\x1f\x7féß€😀日\u2028'


def enqueue_from_sql(shop: Shop, job_id: str, kwargs: str) -> str:
    [(state,)] = shop.state.sql(CALL, kwargs=kwargs, id=job_id)
    return str(state)


def get_sqlstate(shop: Shop, job_id: str, kwargs: str) -> str:
    """Return the SQLSTATE of a call that must fail."""
    with pytest.raises(DBAPIError) as refused:
        enqueue_from_sql(shop, job_id, kwargs)
    return str(getattr(refused.value.orig, "pgcode", ""))


def insert_fence(shop: Shop, job_id: str, state: FenceState, kwargs: dict[str, Any]) -> None:
    """Insert the fence of a finished job with these arguments."""
    with shop.harness.database.begin() as session:
        content = digest([], kwargs)
        shop.harness.store.fence.take(session, Key(job_id, "tests/echo"), state, relayed=False, digest=content)


@pytest.mark.parametrize("state", [FenceState.DONE, FenceState.DEAD])
def test_different_arguments_conflict_with_finished_job(shop: Shop, state: FenceState) -> None:
    insert_fence(shop, "a", state, {"x": [1, "é😀"], "y": 2.5})
    for same in ('{"y": 2.5, "x": [1, "\\u00e9\\ud83d\\ude00"]}', '{ "x":[1,"é😀"], "y":9, "y":25e-1 }'):
        assert enqueue_from_sql(shop, "a", same) == str(state)
    for other in ('{"x": [1, "é"], "y": 2.5}', '{"x": [1.0, "é😀"], "y": 2.5}', "{}"):
        assert get_sqlstate(shop, "a", other) == "23505"
        with shop.begin() as session, pytest.raises(ConflictingJob):
            shop.harness.enqueue(session, shop.echo.s(**json.loads(other)), job_id="a")
    assert shop.rows() == []


def test_waiting_job_is_compared_by_value_and_type(shop: Shop) -> None:
    assert enqueue_from_sql(shop, "sql", '{"x": 1}') == "enqueued"
    with shop.begin() as session:
        assert shop.harness.enqueue(session, shop.echo.s(x=1), job_id="python").is_new
    for job_id in ("sql", "python"):
        assert enqueue_from_sql(shop, job_id, '{"x":  1}') == "waiting"
        assert get_sqlstate(shop, job_id, '{"x": 1.0}') == "23505"
        with shop.begin() as session, pytest.raises(ConflictingJob):
            shop.harness.enqueue(session, shop.echo.s(x=1.0), job_id=job_id)


@pytest.mark.parametrize("odd", ['{"x": "\\u0000"}', '{"x": 1e15}', '{"x": "\\ud83d"}', '{"x": "__type__"}'])
def test_incomparable_arguments_are_never_reported_as_done(shop: Shop, odd: str) -> None:
    insert_fence(shop, "a", FenceState.DONE, json.loads(odd))
    assert get_sqlstate(shop, "a", odd) == "0A000"
    assert (enqueue_from_sql(shop, "new", odd), enqueue_from_sql(shop, "new", odd)) == ("enqueued", "waiting")
    assert get_sqlstate(shop, "new", "{}") == "23505"


def value(rng: random.Random, levels: int = 3) -> Any:
    kind = rng.randrange(8 if levels else 6)
    if kind < 2:
        return rng.choice([None, True, False, rng.choice(NUMBERS), rng.uniform(-1e6, 1e6), rng.random() * 1e-8])
    if kind == 6:
        return [value(rng, levels - 1) for _ in range(rng.randrange(4))]
    if kind == 7:
        return {text(rng): value(rng, levels - 1) for _ in range(rng.randrange(4))}
    return text(rng)


def text(rng: random.Random) -> str:
    return "".join(rng.choices(LETTERS, k=rng.randrange(6)))


def test_sql_digest_matches_python_digest(shop: Shop) -> None:
    rng = random.Random(7)
    cases = [([value(rng)], {text(rng): value(rng) for _ in range(2)}) for _ in range(400)]
    written = [
        [json.dumps(part, ensure_ascii=rng.random() < 0.5, indent=rng.choice([None, 2])) for part in case]
        for case in cases
    ]
    found = shop.state.sql(
        "SELECT encode(core.arguments_digest(CAST(c ->> 0 AS json), CAST(c ->> 1 AS json)), 'hex') AS said"
        " FROM json_array_elements(CAST(:cases AS json)) WITH ORDINALITY AS e(c, n) ORDER BY n",
        cases=json.dumps(written),
    )
    wrong = [case for case, row in zip(cases, found, strict=True) if row.said != digest(*case).hex()]
    assert wrong == []
    # If SQL cannot reproduce Python's serialization, it must return NULL rather than a wrong digest.
    for literal in (
        "1e15",
        "1e400",
        "1e-400",
        "9007199254740993.0",
        "[" * 60 + "]" * 60,
        '{"a":' * 60 + "1" + "}" * 60,
    ):
        [(said,)] = shop.state.sql(DIGEST, args=f"[{literal}]", kwargs="{}")
        assert said is None, literal
