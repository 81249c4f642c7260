"""Run this code on older schemas, released code on newer ones, and both together.

The same scenario must fail after a migration that breaks older code.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from harness.schema import migrations, revisions
from tests.compat.migration import releases, scenario
from tests.compat.migration.releases import EVERY_REVISION, NoRelease, released, this, with_migration
from tests.compat.migration.scenario import Deployment, IncompatibleSchema, run_scenario
from tests.rigs.workers import until

KNOWN = revisions.revisions()
SUPPORTED = KNOWN[KNOWN.index(revisions.OLDEST) :]

ADDITIVE = """
    CREATE TABLE {schema}.novelties (id bigint PRIMARY KEY);
    ALTER TABLE {schema}.inbox ADD COLUMN novelty text;
    ALTER TABLE {schema}.processed_jobs ADD COLUMN novelty integer NOT NULL DEFAULT 0
"""
RENAMED = "ALTER TABLE {schema}.inbox RENAME COLUMN deliveries TO copies"
DROPPED = "ALTER TABLE {schema}.dead_letters DROP COLUMN lineage"
DEMANDED = "ALTER TABLE {schema}.processed_jobs ADD COLUMN novelty integer NOT NULL CHECK (novelty > 0)"


def upgrades(database: str, known: Sequence[str]) -> list[Callable[[], object]]:
    """Return one upgrade step per revision."""
    return [partial(migrations.upgrade, database, revision=revision) for revision in known]


def test_current_code_runs_on_every_supported_revision(empty_database: str, redis_url: str, tmp_path: Path) -> None:
    """One worker and one operator process keep running from the oldest revision to the latest."""
    first, *others = upgrades(empty_database, SUPPORTED)
    first()
    scene = Deployment(this(), empty_database, redis_url, tmp_path)
    run_scenario(scene, then=others)
    assert (f"schema: The tables are at {SUPPORTED[0]}, behind this release" in scene.text()) == bool(others)


def test_current_code_runs_on_latest_revision(database: str, redis_url: str, tmp_path: Path) -> None:
    scene = Deployment(this(), database, redis_url, tmp_path)
    run_scenario(scene)
    assert "behind this release" not in scene.text()


def test_last_release_runs_on_newer_revisions(
    last: releases.Release, empty_database: str, redis_url: str, tmp_path: Path
) -> None:
    """The released worker starts on a newer schema. The last step is a simulated next release."""
    assert last.newest() == releases.LAST.revision
    newer = KNOWN[KNOWN.index(last.newest()) + 1 :] if EVERY_REVISION else KNOWN[-1:]
    next_one = with_migration(tmp_path, ADDITIVE)
    first, *others = [*upgrades(empty_database, newer), partial(next_one.migrate, empty_database)]
    first()
    run_scenario(Deployment(last, empty_database, redis_url, tmp_path), then=others)


def test_rollout_under_load(empty_database: str, redis_url: str, tmp_path: Path) -> None:
    """Migrate under the old worker, run both workers, then stop the old one. Uses a custom schema name."""
    newer = with_migration(tmp_path, ADDITIVE)
    migrations.upgrade(empty_database, "jobs")
    old = Deployment(this(), empty_database, redis_url, tmp_path, schema="jobs")
    new = Deployment(newer, empty_database, redis_url, tmp_path, schema="jobs")
    old.prepare()
    sent: list[str] = []

    def send() -> None:
        more = [f"job-{number}" for number in range(len(sent), len(sent) + 20)]
        sent.extend(more)
        old.send(*((job_id, "fails_once" if number % 4 == 0 else "completes") for number, job_id in enumerate(more)))

    with new.worker():  # the opposite rollout order: code before migration
        assert f"schema: The tables are at {KNOWN[-1]}, behind this release" in new.text()
        with old.worker():
            send()
            newer.migrate(empty_database, schema="jobs")
            send()
            until(lambda: len(old.query("SELECT 1 FROM core.processed_jobs")) > 20, 120, "the old worker continues")
        send()
        for scene in (old, new):
            assert "novelt" not in scene.text()
        new.wait("the effects", scenario.EFFECTS, dict.fromkeys(sent, 1))
        new.wait("the fences", scenario.FENCES, dict.fromkeys(sent, "done"))
    assert (
        revisions.get_schema_status(migrations.current_revision(empty_database, "jobs")) is revisions.SchemaStatus.AHEAD
    )


def test_last_release_and_current_code_share_a_queue(
    last: releases.Release, empty_database: str, redis_url: str, tmp_path: Path
) -> None:
    """Either worker may retry, recover or replay what the other one left, before and after the migration."""
    old = Deployment(last, empty_database, redis_url, tmp_path)
    migrations.upgrade(empty_database, revision=releases.LAST.revision)
    old.prepare()
    with old.worker():
        new = Deployment(this(), empty_database, redis_url, tmp_path)
        run_scenario(new, then=[partial(migrations.upgrade, empty_database)])
    for scene in (old, new):
        assert "completed job_id=" in scene.text()
    old.wait("the inbox", scenario.WAITING, {})


@pytest.mark.parametrize("statements", [RENAMED, DROPPED, DEMANDED], ids=["renamed", "dropped", "demanded"])
def test_migration_that_breaks_released_code_is_detected(
    database: str, redis_url: str, tmp_path: Path, statements: str
) -> None:
    with_migration(tmp_path, statements).migrate(database)
    with pytest.raises(IncompatibleSchema, match=r"deliveries|lineage|novelty|ProgrammingError|IntegrityError"):
        run_scenario(Deployment(this(), database, redis_url, tmp_path))


def test_outdated_schema_is_rejected(database: str, redis_url: str, tmp_path: Path) -> None:
    newer = replace(with_migration(tmp_path, ADDITIVE), oldest="9001")
    with (
        pytest.raises(
            IncompatibleSchema, match=rf"has the tables of an older release \({KNOWN[-1]}\).*harness migrate"
        ),
        Deployment(newer, database, redis_url, tmp_path).worker(),
    ):
        pass


@pytest.mark.process
def test_missing_release_error_explains_how_to_fetch_it(tmp_path: Path) -> None:
    with pytest.raises(NoRelease, match="git fetch --unshallow"):
        released("c800b81", tmp_path, repository=tmp_path)
