"""`harness_track_swallowed`: a tracked task that logs an exception and returns leaves a dead letter."""

import pytest
from redis import Redis
from sqlalchemy import make_url

from harness.features.tracking.swallowed import FINISHED
from harness.schema.migrations import downgrade
from tests.features.tracking.shop import Shop
from tests.rigs.workers import until

SETTINGS = {"harness_track_swallowed": ["*", "!custom"], "harness_relay_poll": 0.1}


@pytest.fixture
def shop(redis_url, database, tmp_path):
    with Shop(redis_url, database, tmp_path) as made:
        yield made


def replay(shop, *arguments):
    return shop.command("dead-letters", "replay", *arguments)


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_only_logged_exceptions_of_selected_tasks_leave_a_dead_letter(shop, pool):
    shop.start(pool, **SETTINGS)
    ignored = [
        shop.send("warning", "log_warning"),
        shop.send("no_exception", "log_no_exception"),
        shop.send("hook", task="noisy"),
        shop.send("excluded", "log_text", task="custom"),
        shop.send("retried", "log_text_once", "retry_once"),
    ]
    # The file backend has no lock, so a run's RETRY can overwrite the SUCCESS of its immediate retry.
    until(lambda: all(["task_postrun", "SUCCESS"] in shop.events()[result.id] for result in ignored), 60)
    recorded = [shop.send(how, f"log_{how}") for how in ("isolated", "disabled", "adapter", "text", "later")]
    recorded.append(shop.send("late", "log_text", task="late"))
    shop.send("raises", "log_text", "raise")

    letters = [shop.dead_letter(result.id) for result in recorded]
    assert {(letter.reason, letter.error_type) for letter in letters} == {("swallowed", "ValueError")}
    assert len({letter.fingerprint for letter in letters}) == 1
    assert 'int("declined")' in letters[0].traceback
    assert [(result.state, result.result) for result in recorded] == [("SUCCESS", 1)] * len(recorded)
    assert shop.dead_letter("raises").reason == "exhausted"
    assert len(shop.state.letters()) == len(recorded) + 1


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_error_belongs_to_the_task_that_logged_it(shop, pool):
    shop.start(pool, **SETTINGS)
    innocent = shop.send("innocent", "wait")
    until(lambda: shop.calls("innocent"))
    shop.send("guilty", "log_text")
    shop.dead_letter("guilty")
    shop.release("innocent")
    until(lambda: innocent.successful() and not shop.running())
    assert [letter.job_id for letter in shop.state.letters()] == ["guilty"]


def test_replay_needs_confirmation_sends_no_callbacks_and_keeps_the_result(shop):
    url = make_url(shop.database).set(drivername="db+postgresql+psycopg2")  # it lets any state replace SUCCESS
    shop.environment["CELERY_RESULT_BACKEND"] = url.render_as_string(hide_password=False)
    shop.start(**SETTINGS)

    def after(task_id):
        return shop.client.signature("early", immutable=True, task_id=task_id)

    canvas = {"link": after("link"), "link_error": after("errback"), "chain": [after("next")], "compression": "zlib"}
    shop.send("order", "log_text", "progress", "retry_again", "raise_again", **canvas)
    letter_id = shop.dead_letter("order").id
    until(lambda: shop.calls("link") and shop.calls("next"))
    stored = "SELECT status, result, date_done FROM celery_taskmeta WHERE task_id = 'order'"
    [result] = shop.state.sql(stored)

    for refused in (replay(shop, letter_id), replay(shop, letter_id, "--yes"), replay(shop, letter_id, "--rate", 5)):
        assert (refused.returncode, "--rerun-finished" in refused.stderr) == (1, True)
    assert replay(shop, "--task", "early", "--yes", "--rerun-finished").returncode == 3
    assert "--rerun-finished" in shop.command("dead-letters", "show", letter_id).stdout
    assert replay(shop, letter_id, "--rerun-finished").returncode == 0

    until(lambda: [letter.reason for letter in shop.state.letters()] == ["exhausted"], 60)
    shop.send("last")
    until(lambda: shop.calls("last"))
    assert [shop.calls(task_id) for task_id in ("order", "link", "next", "errback")] == [3, 1, 1, 0]
    assert (result.status, shop.state.sql(stored)) == ("SUCCESS", [result])


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_patches_wait_until_their_feature_needs_them(shop, pool):
    shop.start(pool, concurrency=1)
    until(shop.send("plain", "patches").successful, 60)
    assert ["patches", "False", "False", "False"] in shop.events()["plain"]

    # The replay of a swallowed error keeps the stored result, although the setting is now off.
    shop.send("plain", "patches", "progress", headers={FINISHED: "plain"})
    until(lambda: shop.events()["plain"].count(["task_postrun", "SUCCESS"]) == 2, 60)
    assert ["patches", "False", "False", "True"] in shop.events()["plain"]
    assert shop.client.AsyncResult("plain").result == 1


@pytest.mark.slow
def test_replay_of_a_chord_member_leaves_the_chord_alone(shop):
    shop.environment["CELERY_RESULT_BACKEND"] = shop.broker
    shop.start(**SETTINGS)
    with Redis.from_url(shop.broker) as results:
        results.set("celery-taskset-meta-group.s", 1)  # the chord's size
    body = shop.client.signature("early", immutable=True, task_id="body")
    shop.send("member", "log_text_once", group_id="group", group_index=0, chord=body)
    shop.dead_letter("member")
    until(lambda: shop.calls("body"))
    done = replay(shop, "--reason", "swallowed", "--expect", 1, "--rerun-finished", "--stop-after", 1)
    assert done.returncode == 0, done.stderr
    until(lambda: "member: replay succeeded" in shop.command("job", "member").stdout, 60)
    assert (shop.calls("member"), shop.calls("body")) == (2, 1)
    with Redis.from_url(shop.broker) as results:
        assert not results.exists("celery-taskset-meta-group.j")  # the members that have returned


@pytest.mark.slow
def test_replayed_failure_that_is_swallowed_sends_its_callbacks_once(shop):
    shop.start(**SETTINGS)
    shop.send("order", "raise_once", "log_text", link=shop.client.signature("early", immutable=True, task_id="link"))
    letter_id = shop.dead_letter("order").id
    for replays, options in enumerate([(), ("--rerun-finished",)], 1):
        assert replay(shop, letter_id, *options).returncode == 0
        until(lambda replays=replays: sum(len(letter.failures) for letter in shop.state.letters()) > replays, 60)
        assert [(letter.id, letter.reason) for letter in shop.state.letters()] == [(letter_id, "swallowed")]
    until(shop.send("last").successful)
    assert (shop.calls("order"), shop.calls("link")) == (3, 1)


def test_downgrade_keeps_the_dead_letters(shop):
    worker = shop.start(**SETTINGS)
    shop.send("before", "log_text")
    shop.dead_letter("before")
    worker.end()
    downgrade(shop.database, revision="0034")
    assert shop.state.sql("SELECT reason FROM core.dead_letters") == [("outcome_unknown",)]


def test_pattern_that_matches_no_tracked_task_is_logged(shop):
    worker = shop.start(**SETTINGS | {"harness_track_swallowed": ["early", "untracked"]})
    assert "pattern 'untracked' matches no tracked task" in worker.text()
