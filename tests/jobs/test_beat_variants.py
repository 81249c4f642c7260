"""A scheduler that sends an entry once per tenant creates one job per tenant, however many beats run."""

import uuid
from datetime import UTC, datetime

import pytest
from celery import Celery
from celery.beat import Scheduler

from harness import JobTask
from harness.jobs.beat import install_ids

TENANTS = ["acme", "globex", "initech"]
VARIATIONS = {
    "header": lambda entry, tenant: entry.options["headers"].update(schema=tenant),
    "option": lambda entry, tenant: entry.options.update(tenant=tenant),
    "keyword": lambda entry, tenant: entry.kwargs.update(tenant=tenant),
    "queue": lambda entry, tenant: entry.options.update(queue=tenant),
    "nothing": lambda entry, tenant: None,
}


def fire(tenants, variation, method="apply_entry", declared=True):
    """Fire the entry in a new beat whose `method` loops over the tenants. Return the job ID of each tenant."""
    app, ids = Celery("beat", broker="memory://", set_as_current=False), []
    app.now = lambda: datetime(2026, 3, 1, 12, 0, 30, tzinfo=UTC)

    class Recorded(JobTask):
        def apply_async(self, *args, task_id, **options):
            ids.append(task_id)

    @app.task(name="report", base=Recorded, shared=False)
    def report(tenant=None):
        pass

    def fan_out(self, entry, **options):
        for tenant in tenants:
            VARIATIONS[variation](entry, tenant)
            entry.options["headers"]["sentry-monitor-check-in-id"] = uuid.uuid4().hex
            getattr(super(cls, self), method)(entry, **options)

    fields = {"task": "report", "schedule": 60, "options": {"headers": {"team": "billing"}}}
    app.conf.beat_schedule = {"report": fields} if declared else {}
    cls = type("TenantScheduler", (Scheduler,), {method: fan_out})
    scheduler = cls(app, lazy=True)
    entry = scheduler.add(name="report", last_run_at=datetime(2026, 3, 1, 11, tzinfo=UTC), **fields)
    install_ids(app, scheduler)
    scheduler.reserve(entry)
    scheduler.apply_entry(entry)
    return dict(zip(tenants, ids, strict=True))


@pytest.mark.parametrize("method", ["apply_entry", "apply_async"])
@pytest.mark.parametrize("declared", [True, False])
@pytest.mark.parametrize("variation", VARIATIONS)
def test_each_tenant_gets_an_id_that_beats_agree_on(variation, method, declared):
    ids = fire(TENANTS, variation, method, declared)
    assert len(set(ids.values())) == len(TENANTS)
    assert fire(TENANTS, variation, method, declared) == ids


@pytest.mark.parametrize("variation", ["header", "option", "keyword", "queue"])
def test_id_does_not_depend_on_other_tenants(variation):
    assert fire(["initech", "acme"], variation).items() < fire(TENANTS, variation).items()


def test_entry_sent_as_declared_has_no_suffix():
    assert fire(["acme"], "nothing") == {"acme": "report@2026-03-01T12:00:00+00:00"}
