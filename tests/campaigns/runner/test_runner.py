"""The runner reports what a campaign finds, and needs nothing of a broker but its entry in `BROKERS`."""

import tempfile
from itertools import repeat

import pytest

from tests.campaigns.runner import brokers, command
from tests.campaigns.runner.command import Command, Report, Run
from tests.campaigns.runner.rig import Rig
from tests.campaigns.soak.chaos import Chaos


class Serverless(brokers.Broker):
    url = "memory://"


class Uninstalled(brokers.Broker):
    explain_missing = staticmethod(lambda: "install it")


@pytest.fixture(autouse=True)
def more_brokers(monkeypatch):
    for name, broker in {"first": Serverless, "second": Serverless, "absent": Uninstalled}.items():
        monkeypatch.setitem(brokers.BROKERS, name, broker)


@pytest.fixture
def rig(tmp_path):
    with Rig(Run(None, "first", tmp_path)) as made:
        yield made


@pytest.mark.parametrize(("lost", "code"), [([], 0), (["job-7"], 1)])
def test_any_brokers_finding_fails_the_campaign_and_keeps_its_logs(lost, code, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(command, "end_on_sigterm", lambda: None)
    parser = Command("demo", None, brokers=["first", "second"])
    parser.parse(["--seed", "3"])
    assert parser.run(lambda run: Report({"seed": run.seed}, {"lost": lost if run.broker == "first" else []})) == code
    output = capsys.readouterr().out
    assert output.splitlines()[-2:] == [
        f"demo: seed=3 lost={code} (first: {'FAILED' if code else 'passed'})",
        "demo: seed=3 lost=0 (second: passed)",
    ]
    assert ("first: LOST: job-7" in output, any(tmp_path.glob("demo-*"))) == (code, code)


def test_missing_broker_is_reported_before_anything_runs(capsys):
    with pytest.raises(SystemExit, match="1"):
        Command("demo", None).parse(["--broker", "first", "--broker", "absent"])
    assert "install it" in capsys.readouterr().err


def test_watch_ends_when_no_job_remains(rig):
    assert list(rig.watch(iter([3, 4, 1, 0]).__next__, quiet=600, every=0)) == [3, 4, 1, 0]


def test_watch_gives_up_without_progress(rig):
    assert set(rig.watch(repeat(2).__next__, quiet=0, every=0)) == {2}


def test_failed_load_fails_the_run(rig):
    rig.start_load(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        rig.wait_for_load()


def test_broker_without_a_server_gets_no_broker_faults(rig):
    assert {"cut_database", "cut_broker", "restart_broker"} & set(Chaos(rig).faults) == {"cut_database"}
