"""Random interleavings of sessions leave the same rows in a job as in a plain function, or fail the job."""

import os
import random
from contextlib import ExitStack
from functools import partial

import pytest
from sqlalchemy import NullPool, text

from harness.core.errors import TransactionRefused
from tests.transaction.emulation.shop import make_shop, url  # noqa: F401

PROGRAMS = int(os.environ.get("INTERLEAVINGS", "30"))
STATEMENTS = {
    "insert": "INSERT INTO notes (text) VALUES (:label || coalesce(current_setting('app.tenant', true), ''))",
    "call": "SELECT 1 WHERE add_note(:label)::text = ''",
    "read": "SELECT id FROM notes LIMIT 1",
    "count": "SELECT count(*) FROM notes",
    "set local": "SELECT set_config('app.tenant', :label, true)",
    "set": "SELECT set_config('app.tenant', :label, false)",
}
STEPS = (*STATEMENTS, "insert", "commit", "commit", "rollback", "nest", "release", "undo")


def run(program, shop):
    with ExitStack() as stack:
        sessions = [stack.enter_context(shop.Session()) for _ in range(3)]
        for position, (number, step) in enumerate(program):
            session = sessions[number]
            nested = session.get_nested_transaction()
            if step in STATEMENTS:
                session.execute(text(STATEMENTS[step]), {"label": f"[{position}]"})
            elif step == "nest":
                session.begin_nested()
            elif step in ("commit", "rollback"):
                getattr(session, step)()
            elif nested is not None:
                (nested.commit if step == "release" else nested.rollback)()
        for session in sessions:
            session.commit()


@pytest.mark.slow
def test_interleaved_sessions_match_plain_function_or_fail(make_shop):  # noqa: F811
    plain, job = make_shop(poolclass=NullPool), make_shop(poolclass=NullPool)
    rejected = 0
    for seed in range(PROGRAMS):
        chance, program, number = random.Random(seed), [], 0
        for _ in range(12):
            number = chance.randrange(3) if chance.random() < 0.4 else number
            program.append((number, chance.choice(STEPS)))
        run(program, plain)
        expected = plain.take_notes()
        try:
            job.apply(partial(run, program))
        except TransactionRefused:
            rejected, expected = rejected + 1, []
        except Exception as error:
            pytest.fail(f"{program}: {error!r}")
        assert job.take_notes() == expected, program
    assert rejected < PROGRAMS / 3
