"""Run generated tasks on real workers in every mode, and compare each mode with plain Celery.

Set DIFFERENTIAL_SEED and DIFFERENTIAL_CASES to try other combinations.
"""

import contextlib
import functools
import json
from collections import defaultdict

import pytest
import redis

from tests.compat.differential.app import MODES, make_app
from tests.compat.differential.catalogue import BEHAVIOURS, CASES, Model, autoretries_until_exhausted, fails
from tests.rigs.workers import ForkedWorker, State, until

#: A worker bundles a task only after it has timed it, so each case is sent in two rounds.
ROUNDS = (["acme"], ["globex", "initech", "umbrella"])
KEYS = {f"{case.name}-{tenant}": case for tenants in ROUNDS for case in CASES for tenant in tenants}
ASPECTS = {"bare": ["calls", "rows", "wrappers", "listeners"]}
ASPECTS["production"] = [*ASPECTS["bare"], "signals", "results", "sentry"]
HARNESS_MODES = [mode for mode in MODES if mode != "plain"]


class DifferentialWorker(ForkedWorker):
    app = "tests.compat.differential.app"


def run(servers, folder, mode, profile):
    """Return the observations of one run, as `{aspect: {task ID: [values]}}`."""
    broker, database, log = servers.redis_url(), servers.databases().make(), folder / "observations"
    log.touch()
    environment = {"DIFFERENTIAL_MODE": mode, "DIFFERENTIAL_PROFILE": profile, "OBSERVATIONS": str(log)}
    with contextlib.ExitStack() as stack:
        stack.callback(servers.databases().drop, database)
        state = stack.enter_context(contextlib.closing(State(database)))
        client = stack.enter_context(redis.Redis.from_url(broker))
        app = stack.enter_context(make_app(mode, "bare", broker, database))
        Model.metadata.create_all(state.engine)
        worker = DifferentialWorker(
            broker,
            database,
            folder / "worker.log",
            concurrency=1,
            environment=environment,
            options=["-Q", "jobs,slow", "-I", "tests.rigs.apps.patient_bundles"],
        )
        stack.callback(worker.end)
        worker.start()
        calls = 0

        def is_drained():
            # In the order that a run passes through: a tracked task's row outlasts its acknowledgement.
            return (
                log.read_text().count('"calls"') >= calls
                and not client.exists("jobs", "slow", "unacked")
                and not state.sql("SELECT FROM core.inbox UNION ALL SELECT FROM core.tracked_runs")
            )

        for tenants in ROUNDS:
            for case in CASES:
                for tenant in tenants:
                    app.tasks[case.name].apply_async(**case.build_call(f"{case.name}-{tenant}", tenant))
                    calls += BEHAVIOURS[case.behaviour]
            until(is_drained, 90, f"{calls} calls, see {folder}")
        worker.stop()  # a job's result, signals and Sentry event follow its commit
        return collect(log, state, client)


def collect(log, state, client):
    seen = defaultdict(lambda: defaultdict(list))
    for key, aspect, values in map(json.loads, log.read_text().splitlines()):
        seen[aspect][key].append(values)
    for key, *values in state.sql("SELECT key, note, tenant FROM rows ORDER BY 1, 2, 3"):
        seen["rows"][key].append(values)
    for letter in state.letters():
        seen["dead letters"][letter.job_id].append(letter.reason)
    for result in map(json.loads, filter(None, client.mget(f"celery-task-meta-{key}" for key in KEYS))):
        seen["results"][result["task_id"]] = [result["status"], result["result"]]
    return seen


@pytest.fixture(scope="module")
def observed(servers, tmp_path_factory):
    @functools.cache
    def run_once(mode, profile):
        try:
            return run(servers, tmp_path_factory.mktemp(f"{mode}-{profile}"), mode, profile)
        except Exception as error:
            return error

    def get(mode, profile):
        if isinstance(seen := run_once(mode, profile), Exception):
            raise seen
        return seen

    return get


@pytest.mark.parametrize(("profile", "aspect"), [(name, aspect) for name in ASPECTS for aspect in ASPECTS[name]])
@pytest.mark.parametrize("mode", HARNESS_MODES)
def test_matches_plain_celery(observed, mode, profile, aspect):
    expected, actual = observed("plain", profile)[aspect], observed(mode, profile)[aspect]
    assert expected
    for key in sorted({*expected, *actual}):
        assert actual.get(key) == expected.get(key), f"{key}: {KEYS.get(key)}"


@pytest.mark.parametrize("profile", ASPECTS)
@pytest.mark.parametrize("mode", HARNESS_MODES)
def test_each_final_failure_has_one_dead_letter(observed, mode, profile):
    failed = {key: 1 for key, case in KEYS.items() if case.behaviour in (fails, autoretries_until_exhausted)}
    assert {key: len(reasons) for key, reasons in observed(mode, profile)["dead letters"].items()} == failed


@pytest.mark.parametrize("profile", ASPECTS)
def test_bundles_form_only_in_bundled_mode(observed, profile):
    assert observed("bundled", profile)["bundled"]
    assert not observed("single", profile)["bundled"]
