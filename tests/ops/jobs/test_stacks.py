"""`harness job --stack` shows where a job hangs, on every pool. Pools that cannot terminate a job say so."""

import os
import signal

import pytest

from tests.ops.jobs.hanging import open_site
from tests.rigs.workers import until


def wait_for_stack(site, job_id, function):
    """Return the functions of a job's stack, once it includes `function`."""

    def read():
        lines = site.shell("job", job_id, "--stack", code=None).stdout.splitlines()[1:]
        assert "hunter2" not in str(lines)
        functions = [line.rpartition(", in ")[2] for line in lines]
        return function in functions and functions

    return until(read, 90, f"{function} in the stack of {job_id}; see {site.worker.log}")


def test_prefork_process_reports_its_stack_and_keeps_running(broker_url, database, tmp_path):
    with open_site(broker_url, database, tmp_path, concurrency=4) as site:
        jobs = [("default", "sleep"), ("own_commits", "c"), ("tracked", "c"), ("awaits", "sleep")]
        sleeping, in_c, tracked, awaiting = (site.start(*job) for job in jobs)
        assert wait_for_stack(site, in_c, "block_in_c") == ["own_commits", "hang", "block_in_c"]
        assert wait_for_stack(site, tracked, "block_in_c") == ["tracked", "hang", "block_in_c"]
        assert wait_for_stack(site, awaiting, "call_bank") == ["awaits", "call_bank", "wait"]
        assert wait_for_stack(site, sleeping, "hang")[:2] == ["default", "hang"]
        [run] = site.shell.json("job", in_c, "--stack")
        assert run["frames"][0].keys() == {"file", "line", "function"}
        site.release(sleeping)
        site.wait_until_done(sleeping)
        assert (site.state.effects(sleeping), site.state.letters()) == (1, [])


@pytest.mark.parametrize(
    ("pool", "how"), [("threads", "c_without_gil"), ("solo", "sleep"), ("gevent", "c_without_gil")]
)
def test_other_pool_reports_stacks_and_refuses_to_terminate(redis_url, database, tmp_path, pool, how):
    with open_site(redis_url, database, tmp_path, pool=pool, concurrency=1 if pool == "solo" else 3) as site:
        tracked = site.start("tracked")
        assert wait_for_stack(site, tracked, "hang")[:2] == ["tracked", "hang"]
        site.release(tracked)
        job_id = site.start("own_commits", how)
        assert wait_for_stack(site, job_id, "hang" if how == "sleep" else "block_in_c")[:2] == ["own_commits", "hang"]
        refusal = site.shell("cancel", job_id, "--terminate", "--note", "stuck", code=None)
        assert refusal.exit_code != 0
        assert "pool cannot terminate it. Nothing was done." in " ".join(refusal.stderr.split())
        assert site.state.sql("SELECT FROM core.audit_log WHERE job_id = :id", id=job_id) == []


def test_solo_worker_on_rabbitmq_reports_a_stack(rabbitmq_url, database, tmp_path):
    with open_site(rabbitmq_url, database, tmp_path, pool="solo", concurrency=1) as site:
        assert wait_for_stack(site, site.start("default"), "hang")[:2] == ["default", "hang"]


def test_sigurg_prints_no_stacks(redis_url, database, tmp_path):
    with open_site(redis_url, database, tmp_path, pool="threads", concurrency=1) as site:
        os.kill(site.wait_for_pid(job_id := site.start("own_commits")), signal.SIGURG)
        site.release(job_id)
        site.wait_until_done(job_id)
        assert "most recent call first" not in site.worker.text()


def test_sigusr1_prints_only_celerys_stacks(redis_url, database, tmp_path):
    with open_site(redis_url, database, tmp_path, pool="threads", concurrency=1) as site:
        os.kill(site.wait_for_pid(job_id := site.start("own_commits")), signal.SIGUSR1)
        site.worker.wait_for_log(", in own_commits")
        site.release(job_id)
        site.wait_until_done(job_id)
        assert "most recent call first" not in site.worker.text(), "faulthandler has read frames without the GIL"


def test_worker_that_cannot_answer_prints_its_stacks_on_a_signal(redis_url, database, tmp_path):
    with open_site(redis_url, database, tmp_path, pool="threads", concurrency=2) as site:
        pid = site.wait_for_pid(job_id := site.start("own_commits", "c"))
        until(lambda: os.kill(pid, signal.SIGXFSZ) or site.worker.has_logged("in block_in_c"))
        assert "did not answer" in site.shell("cancel", job_id, "--terminate", "--note", "stuck", code=None).stderr
        assert site.state.sql("SELECT FROM core.job_outcomes") == []
