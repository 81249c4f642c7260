"""`once()` in `once_databases`, on real workers: each write commits once across retries, kills and replays."""

import json
from contextlib import closing
from uuid import uuid4

import pytest

from harness.maintenance.replay import replay
from harness.ops.letters.edit import edit
from harness.store.dead_letters import Destination
from tests.delivery.non_atomic.site import Site
from tests.ops.cli.conftest import Shell
from tests.rigs.servers import run_sql
from tests.rigs.workers import State, client, until


class ShardedSite(Site):
    app = "tests.features.once.shards_app"

    def postings(self, reference):
        """Return the steps that each shard has committed."""
        query = "SELECT step FROM postings WHERE reference = %s ORDER BY 1"
        return [[step for (step,) in run_sql(url, query, reference)] for url in self.shards]

    def replay(self, job_id, **options):
        letter = until(lambda: self.state.letter(job_id), 60)
        harness = self.shell.harness
        replay(harness.database, harness.store, "tests", letter.id, "test", harness.events, **options)
        until(lambda: not self.state.letter(job_id), 60)


@pytest.fixture(scope="module", params=["sqlalchemy", "django"])
def site(request, servers, tmp_path_factory):
    home = servers.databases().make()
    shards = [servers.databases().make_empty() for _ in range(2)]
    broker = servers.redis_url()
    environment = {"ADAPTER": request.param, "SHARDS": json.dumps({"east": shards[0], "west": shards[1]})}
    site = ShardedSite(
        broker, home, tmp_path_factory.mktemp("shards") / "log", environment=environment, worker_prefetch_multiplier=8
    )
    site.shards = shards
    site.state = State(home)
    site.client = client(broker)
    # The harness's own database may be listed too.
    site.shell = Shell(home, service="tests", once_databases=[home, *shards])
    site.shell("migrate")
    for url in shards:
        run_sql(url, "CREATE TABLE postings (reference text, step int)")

    @site.shell.harness.job(name="posts", atomic=False, shared=False)
    def posts(reference: str, fail: bool): ...

    with closing(site.state), closing(site.client), closing(site.shell):
        try:
            yield site.start()
        finally:
            site.end()
    for url in (home, *shards):
        servers.databases().drop(url)


def test_retried_job_writes_once_and_is_refused_what_is_unguarded(site):
    jobs = [site.wait(site.send(task)) for task in ("guarded", "unguarded")]
    assert [site.postings(job_id)[0] for job_id in jobs] == [[0], [0]]
    assert site.state.letter(jobs[0]) is None
    assert "guard the write with once()" in site.state.letter(jobs[1]).error_message
    assert not site.has_logged("workers cannot run them yet")


def test_job_rejects_once_in_autocommit_mode(site):
    letter = site.state.letter(site.wait(site.send("in_autocommit")))
    assert "was called in autocommit mode" in letter.error_message


def test_jobs_that_may_share_a_transaction_commit_their_routed_writes(site):
    jobs = [site.send("routed") for _ in range(24)]
    assert [site.postings(site.wait(job_id))[0] for job_id in jobs] == [[0]] * 24


@pytest.mark.parametrize("has_begun", [False, True])
def test_write_routed_to_a_connection_commits_or_fails_the_job(site, has_begun):
    job_id = site.wait(site.send("routed_to_connection", has_begun=has_begun))
    letter = site.state.letter(job_id)
    assert site.postings(job_id)[0] == ([] if letter else [0])
    assert letter is None or (has_begun and "had begun before" in letter.error_message)


def test_job_that_dies_after_each_step_stays_within_the_delivery_limit(site):
    job_id = site.send("dies")
    site.send("dies", job_id)
    site.wait(job_id)
    assert (site.state.fence(job_id), site.postings(job_id)) == ("done", [[0, 1], [0, 1]])


def test_redirected_replay_keeps_the_steps(site):
    reference = uuid4().hex
    job_id = site.wait(site.send("posts", reference=reference, fail=True))
    site.replay(job_id, to=Destination("other_posts", "tests/other_posts"))
    assert (site.state.fence(job_id), site.postings(reference)) == ("done", [[0], [0]])


def test_edited_replay_keeps_the_steps(site):
    reference = uuid4().hex
    letter = site.state.letter(site.wait(site.send("posts", reference=reference, fail=True)))
    job_id = site.wait(edit(site.shell.harness, letter.id, {"reference": reference, "fail": False}, "test", "fixed"))
    assert (site.state.fence(job_id), site.postings(reference)) == ("done", [[0], [0]])


def test_tracked_task_is_replayed_after_the_ttl(site):
    reference = uuid4().hex
    job_id = site.send("tracked", reference=reference)
    until(lambda: site.state.letter(job_id), 60)
    for url in site.shards:
        run_sql(url, "UPDATE core.once_fences SET created_at = now() - interval '30 days'")
    site.shell("prune")
    site.replay(job_id)
    assert site.postings(reference) == [[0], [0]]
