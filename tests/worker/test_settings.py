"""Reading and validating settings at worker startup."""

import os
from datetime import timedelta
from pathlib import Path

import pytest
import tenacity
from celery import Celery

from harness import Harness, Policy
from harness.core.errors import ConfigError
from harness.ops.checks.run import at_start
from tests.rigs.forked import celery

DAY = 86_400
URL = "postgresql://nobody@127.0.0.1:1/none"
ROOT = Path(__file__).parents[2]


def harness(**conf: object) -> Harness:
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.update({"harness_database_url": URL, **conf})
    return Harness(app)


def test_service_defaults_to_app_name() -> None:
    assert harness().settings.service == "shop"


def test_environment_overrides_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HARNESS_DATABASE_URL", "postgresql://other/db")
    assert harness().settings.database_url == "postgresql://other/db"


def test_missing_database_error_names_the_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HARNESS_DATABASE_URL", raising=False)
    made = Harness(Celery("shop", broker="memory://", set_as_current=False))
    with pytest.raises(ConfigError, match="set harness_database_url"):
        _ = made.settings


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("harness_processed_ttl", 3600),
        ("harness_dead_letters_ttl", 1),
        ("harness_relay", "maybe"),
        ("harness_max_deliveries", 0),
        ("harness_service", "a/b"),
    ],
)
def test_invalid_value_error_names_the_setting(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=name):
        _ = harness(**{name: value}).settings


def test_unknown_setting_error_lists_valid_settings() -> None:
    with pytest.raises(ConfigError, match=r"harness_proccessed_ttl.*Valid settings.*harness_processed_ttl"):
        _ = harness(harness_proccessed_ttl=1).settings


@pytest.mark.parametrize("name", ['x"; DROP', "default", "user"])
def test_schema_name_that_needs_quotes_is_rejected(name: str) -> None:
    with pytest.raises(ConfigError, match="plain PostgreSQL name"):
        _ = harness(harness_schema=name).store


def test_default_ttl_exceeds_default_retry_window() -> None:
    at_start(harness())


def test_ttl_below_retry_window_is_rejected() -> None:
    made = harness(harness_processed_ttl=2 * DAY)

    @made.job(name="slow", shared=False, policy=Policy(wait=tenacity.wait_fixed(DAY), reason="test"))
    def slow() -> None: ...

    with pytest.raises(ConfigError, match=r"job slow can last 4 days.*2 days.*172800"):
        at_start(made)


def test_remember_allows_longer_retry_window(monkeypatch: pytest.MonkeyPatch) -> None:
    # Exclude other tests' shared tasks, which would get the queue's policy without `remember`.
    monkeypatch.setattr("celery._state._on_app_finalizers", set())
    long = Policy(wait=tenacity.wait_fixed(DAY), reason="test")
    made = harness(harness_processed_ttl=2 * DAY, harness_policies={"q": long})

    def slow() -> None: ...

    made.job(name="for 5 days", shared=False, policy=long, remember=timedelta(days=5))(slow)
    made.job(name="for ever", shared=False, policy=long, remember="forever")(slow)
    made.app.finalize()
    made.app.tasks.pop("shared", None)  # each app has it once `tests.rigs.apps.standard` is imported
    at_start(made)


def test_unbounded_policy_is_rejected() -> None:
    made = harness(harness_policies={"q": Policy(stop=tenacity.stop_never, reason="test")})
    with pytest.raises(ConfigError, match="queue q are unbounded"):
        at_start(made)


@pytest.mark.process
def test_worker_exits_if_ttl_is_too_short(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "from celery import Celery\nfrom harness import Harness, Policy\nimport tenacity\n"
        "app = Celery('shop', broker='memory://')\n"
        f"harness = Harness(app, database_url={URL!r}, processed_ttl=90000)\n"
        "@harness.job(name='slow', policy=Policy(wait=tenacity.wait_fixed(86400), reason='test'))\n"
        "def slow(): ...\n"
    )
    ended = celery(["-A", "shop", "worker", "-P", "solo"], os.environ, tmp_path)
    assert ended.returncode != 0
    assert "Raise harness_processed_ttl" in ended.stderr + ended.stdout


def test_second_harness_on_one_app_is_rejected() -> None:
    made = harness()
    with pytest.raises(ConfigError, match=r"Harness\.of"):
        Harness(made.app)
    assert Harness.of(made.app) is made


def test_maintenance_tasks_are_scheduled_unless_disabled() -> None:
    assert {"harness.prune", "harness.replay"} <= harness().app.conf.beat_schedule.keys()
    off = harness(harness_prune_every=None, harness_replay_every=None)
    assert not {"harness.prune", "harness.replay"} & off.app.conf.beat_schedule.keys()


def test_existing_beat_schedule_is_preserved() -> None:
    own = {"nightly": {"task": "x", "schedule": 5.0}, "harness.prune": {"task": "harness.prune", "schedule": 7.0}}
    schedule = harness(beat_schedule=own).app.conf.beat_schedule
    assert schedule["nightly"] == own["nightly"]
    assert schedule["harness.prune"]["schedule"] == 7.0
    assert "harness.replay" in schedule


def test_unmigrated_database_is_rejected(empty_database: str) -> None:
    with pytest.raises(ConfigError, match="harness migrate"):
        at_start(harness(harness_database_url=empty_database))


def test_migrated_database_is_accepted(database: str) -> None:
    at_start(harness(harness_database_url=database))


@pytest.mark.parametrize("url", ["sqlite:///x.db", "mysql://a@b/c", "postgresql+asyncpg://a@b/c", "nonsense"])
def test_unsupported_database_url_is_rejected(url: str) -> None:
    with pytest.raises(ConfigError, match="harness_database_url"):
        _ = harness(harness_database_url=url).settings


def test_redis_restore_mutex_expires_quickly() -> None:
    """With kombu's default, a killed worker blocks redelivery for five minutes. The app's own options still win."""
    app = Celery("shop", broker="redis://127.0.0.1:1/0", set_as_current=False)
    app.conf.update(harness_database_url=URL, broker_transport_options={"unacked_restore_interval": 7})
    Harness(app)
    options = app.connection_for_read().transport_options
    assert (options["unacked_mutex_expire"], options["unacked_restore_interval"]) == (10, 7)
