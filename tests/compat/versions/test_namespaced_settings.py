"""The harness's additions to a setting survive a namespaced key."""

from types import SimpleNamespace

import pytest
from celery import Celery

from harness import Harness


def test_namespaced_settings_keep_the_harness_defaults() -> None:
    settings = SimpleNamespace(
        CELERY_BROKER_URL="redis://127.0.0.1:1",
        CELERY_BEAT_SCHEDULE={"report": {"task": "report", "schedule": 60}},
        CELERY_BROKER_TRANSPORT_OPTIONS={"visibility_timeout": 600},
    )
    with Celery("shop", set_as_current=False) as app:
        app.config_from_object(settings, namespace="CELERY")
        Harness(app)
        assert {"report", "harness.prune"} <= set(app.conf.beat_schedule)
        assert {"visibility_timeout", "unacked_restore_interval"} <= set(app.conf.broker_transport_options)
        app.add_periodic_task(60, app.signature("later"), name="later")
        assert "later" in app.conf.beat_schedule


@pytest.mark.parametrize("style", ["old names", "other namespace", "assigned later"])
def test_other_ways_to_configure_keep_the_harness_defaults(style: str) -> None:
    schedule, options = {"report": {"task": "report", "schedule": 60}}, {"visibility_timeout": 600}
    with Celery("shop", broker="redis://127.0.0.1:1", set_as_current=False) as app:
        Harness(app)
        if style == "old names":
            app.config_from_object({"CELERYBEAT_SCHEDULE": schedule, "BROKER_TRANSPORT_OPTIONS": options})
        elif style == "other namespace":
            settings = SimpleNamespace(SHOP_BEAT_SCHEDULE=schedule, SHOP_BROKER_TRANSPORT_OPTIONS=options)
            app.config_from_object(settings, namespace="SHOP")
        else:
            assert app.conf.task_default_queue  # loads the configuration
            app.conf.update(beat_schedule=schedule, broker_transport_options=options)
        app.finalize()
        assert {"report", "harness.prune"} <= set(app.conf.beat_schedule)
        assert {"visibility_timeout", "unacked_restore_interval"} <= set(app.conf.broker_transport_options)
