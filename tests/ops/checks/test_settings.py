"""Unknown, misspelt and misplaced settings."""

from __future__ import annotations

import json
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from celery import Celery
from celery.bin.base import CLIContext
from click.testing import CliRunner
from sqlalchemy.engine import make_url

from harness import Harness
from harness.core.errors import ConfigError
from harness.core.task_names import matches
from harness.ops.checks.run import diagnose
from harness.ops.cli.main import harness as group

URL = "postgresql://nobody:secret@127.0.0.1:1/none"


def module(**settings: Any) -> ModuleType:
    made = ModuleType("settings_of_a_project")
    made.__dict__.update(settings)
    return made


def app(namespace: str | None = None, **settings: Any) -> Harness:
    made = Celery("shop", broker="memory://", set_as_current=False)
    made.config_from_object(module(**settings), namespace=namespace)
    return Harness(made)


@pytest.fixture(autouse=True)
def _nothing_in_the_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("HARNESS_DATABASE_URL", raising=False)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("namespace", "name"),
    [(None, "harness_proccessed_ttl"), (None, "HARNESS_PROCCESSED_TTL"), ("CELERY", "CELERY_HARNESS_PROCCESSED_TTL")],
)
def test_misspelt_setting_is_rejected_in_every_form(namespace: str | None, name: str) -> None:
    with pytest.raises(
        ConfigError, match=rf"Unknown settings: {name} \(did you mean harness_processed_ttl\?\)\. Valid"
    ):
        _ = app(namespace, **{name: 1}).settings


@pytest.mark.parametrize(
    ("namespace", "prefix"), [(None, "harness_"), (None, "HARNESS_"), ("CELERY", "CELERY_HARNESS_")]
)
def test_setting_is_read_in_every_form(namespace: str | None, prefix: str) -> None:
    names = {f"{prefix}{'DATABASE_URL' if prefix.isupper() else 'database_url'}": URL}
    names[f"{prefix}{'PRUNE_EVERY' if prefix.isupper() else 'prune_every'}"] = 77.0
    made = app(namespace, **names)
    assert (made.settings.database_url, made.settings.prune_every) == (URL, 77.0)
    assert made.app.conf.beat_schedule["harness.prune"]["schedule"] == 77.0


@pytest.mark.parametrize(
    ("namespace", "key", "right"),
    [
        ("CELERY", "HARNESS_TRACK", "CELERY_HARNESS_TRACK"),
        ("SHOP", "CELERY_HARNESS_TRACK", "SHOP_HARNESS_TRACK"),
        (None, "CELERY_HARNESS_TRACK", "harness_track"),
        (None, "celery_harness_track", "harness_track"),
    ],
)
def test_unread_spelling_is_rejected_unless_the_setting_is_given(monkeypatch, namespace, key, right) -> None:
    monkeypatch.setenv("HARNESS_DATABASE_URL", URL)
    with pytest.raises(ConfigError, match=f"{key} is ignored.*Rename it to {right}"):
        _ = app(namespace, **{key: ["*"]}).settings
    monkeypatch.setenv(key, "*")
    with pytest.raises(ConfigError, match=f"variable {key} is not read. Set {right} "):
        _ = app(namespace).settings
    assert app(namespace, **{key: ["*"], right: ["*"]}).settings.track == ("*",)


def test_database_url_may_be_none_beside_another_database() -> None:
    assert app(None, harness_database_url=None, harness_database="django").settings.database == "django"


def test_patterns_lose_the_spaces_of_a_split_string() -> None:
    made = app(None, harness_database_url=URL, harness_track=["shop.*", " billing.*", ""])
    assert made.settings.track == ("shop.*", "billing.*")
    assert not matches("shop.mail", ["shop.*", "! shop.mail"])


def test_quoted_database_url_names_the_quotes() -> None:
    with pytest.raises(ConfigError, match="Remove the quotes"):
        _ = app(None, harness_database_url=f'"{URL}"').settings


def test_unrelated_setting_outside_the_namespace_is_ignored() -> None:
    assert app("CELERY", CELERY_HARNESS_DATABASE_URL=URL, HARNESS_SDK_KEY="x").settings.relay == "worker"


def test_track_observe_is_an_unknown_setting() -> None:
    with pytest.raises(ConfigError, match="Unknown settings: harness_track_observe"):
        _ = app(harness_track_observe=False).settings
    made = Harness(Celery("shop", broker="memory://", set_as_current=False), database_url=URL, track_observe=False)
    with pytest.raises(ConfigError, match=r"Unknown settings: Harness\(…, track_observe=…\)"):
        _ = made.settings


def test_misspelt_keyword_is_rejected() -> None:
    made = Harness(Celery("shop", broker="memory://", set_as_current=False), database_url=URL, lesae=5)
    with pytest.raises(ConfigError, match=r"Harness\(…, lesae=…\) \(did you mean harness_lease\?\)"):
        _ = made.settings


@pytest.mark.parametrize(
    ("keyword", "advice"),
    [
        ("trak", "did you mean harness_track?"),
        ("trak", "As a keyword, write track=."),
        ("harness_track", "did you mean track=?"),
        ("xyz", "nearest names"),
    ],
)
def test_unknown_keyword_error_names_only_the_nearest_settings(keyword: str, advice: str) -> None:
    made = Harness(Celery("shop", broker="memory://", set_as_current=False), database_url=URL, **{keyword: ["*"]})
    with pytest.raises(ConfigError) as raised:
        _ = made.settings
    assert advice in str(raised.value)
    assert str(raised.value).partition("Valid settings")[2].count("harness_") == 3


def test_missing_database_error_points_to_a_dev_run(tmp_path: Path) -> None:
    (tmp_path / ".harness").mkdir()
    (tmp_path / ".harness" / "env").write_text("export HARNESS_DATABASE_URL=x\n")
    with pytest.raises(ConfigError, match=r"No database.*\. \.harness/env"):
        _ = app().settings


def test_missing_database_error_names_a_misspelt_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HARNESS_DATABSE_URL", URL)
    with pytest.raises(ConfigError, match="has HARNESS_DATABSE_URL, which is ignored"):
        _ = app().settings


def test_missing_database_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"No database.*harness dev$"):
        _ = app().settings


def test_settings_that_cannot_be_read_are_a_finding() -> None:
    made = app(harness_database_url=URL, harness_relay="maybe")
    [finding] = diagnose(made)
    assert (finding.name, finding.verdict) == ("settings", "broken")
    assert "harness_relay = 'maybe'" in finding.what
    context = CLIContext(app=made.app, no_color=True, workdir=None)
    result = CliRunner().invoke(group, ["check", "--json"], obj=context)
    assert result.exit_code == 1
    assert json.loads(result.stdout)["findings"][0]["name"] == "settings"


def test_unnamed_app_gets_a_warning() -> None:
    made = Celery(broker="memory://", set_as_current=False)
    made.conf.harness_database_url = URL
    by_name = {finding.name: finding for finding in diagnose(Harness(made))}
    assert by_name["service"].verdict == "warning"
    assert "'default'" in by_name["service"].what
    named = Celery(broker="memory://", set_as_current=False)
    assert {f.name: f for f in diagnose(Harness(named, database_url=URL, service="tasks"))}["service"].verdict == "ok"


@pytest.mark.parametrize("driver", ["", "+psycopg2", "+psycopg", "+asyncpg"])
def test_engine_url_is_accepted(driver: str) -> None:
    url = make_url(f"postgresql{driver}://me:se%40cret@db:5432/shop?application_name=shop")
    for harness in (
        Harness(Celery("shop", set_as_current=False), database_url=url),
        Harness(Celery("shop", set_as_current=False, changes={"harness_database_url": url})),
    ):
        assert harness.settings.database_url == "postgresql://me:se%40cret@db:5432/shop?application_name=shop"


def test_masked_password_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    masked = str(make_url("postgresql://me:secret@db/shop"))
    with pytest.raises(ConfigError, match=r"harness_database_url = …: its password is \*\*\*, the mask"):
        _ = Harness(Celery("shop", set_as_current=False), database_url=masked).settings
    monkeypatch.setenv("HARNESS_DATABASE_URL", masked)
    with pytest.raises(ConfigError, match=r"HARNESS_DATABASE_URL = …: its password is"):
        _ = Harness(Celery("shop", set_as_current=False)).settings
