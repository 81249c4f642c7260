"""Freeze a worker inside one of its transactions."""

import os
import signal
from contextlib import contextmanager

from sqlalchemy import text

from tests.rigs.workers import until

_GATE = """
CREATE FUNCTION wait_at_gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_advisory_xact_lock_shared(1);
    RETURN NEW;
END $$;
CREATE TRIGGER gate BEFORE UPDATE ON {} FOR EACH ROW WHEN (OLD.job_id = '{}') EXECUTE FUNCTION wait_at_gate()
"""
_AT_GATE = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"


@contextmanager
def frozen_after_update(worker, state, table, job_id):
    """Stop all of a worker's processes once it has updated a job's row in `table`, and before it commits."""
    with state.engine.connect().execution_options(isolation_level="READ COMMITTED") as gate:
        gate.execute(text("SELECT pg_advisory_xact_lock(1)"))
        state.sql(_GATE.format(table, job_id))
        until(lambda: state.sql(_AT_GATE), 60)
        os.killpg(worker.process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.killpg(worker.process.pid, signal.SIGCONT)
