"""Each benchmark writes its own section of the results page. Synthetic measurements stand in for the servers."""

import subprocess
import sys
from contextlib import nullcontext
from importlib import import_module
from unittest.mock import MagicMock, Mock

import click
import pytest

from benchmarks.footprint import Footprint
from benchmarks.page import Figure, render_page
from benchmarks.profiles import PROFILES
from benchmarks.recording import RESULTS, Recording, read_record
from benchmarks.run import BASELINE, SUBJECT, TUNED, Comparison, Plan, Results
from benchmarks.scale.__main__ import SizeResults
from benchmarks.scale.measure import Job, PruneTiming, RelayTiming
from benchmarks.sections import PUBLISHED, SECTIONS
from benchmarks.stalls.cases import Measure
from benchmarks.stats import median
from benchmarks.variants import Latency, Sample
from tests.project.benchmarks.relay_figures import FIGURES


@pytest.fixture
def page(tmp_path):
    return tmp_path / "RESULTS.md"


@pytest.fixture
def bench(page, monkeypatch):
    """Return a function that runs a benchmark's command with some of its names replaced, and returns the page."""
    monkeypatch.setattr("signal.signal", Mock())

    def run(command, **replacements):
        name, *words = command.split()
        module = import_module(f"benchmarks.{name}")
        for attribute, replacement in replacements.items():
            monkeypatch.setattr(module, attribute, replacement)
        monkeypatch.setattr(sys, "argv", [name, *words, "--results", str(page)])
        if isinstance(module.main, click.Command):
            module.main(standalone_mode=False)
        else:
            module.main()
        return page.read_text(encoding="utf-8")

    return run


def no_servers(*_, **__):
    return nullcontext(Mock(**{"sql.value.return_value": "18"}))


def returning(value):
    return Mock(return_value=value)


def publish(page, name, rows, **conditions):
    recording = Recording(name, page)
    recording.conditions |= conditions
    recording.add(Figure("Measure", row, "Result", value) for row, value in rows.items())
    recording.finish()
    return page.read_text(encoding="utf-8")


def run_of(**rates: float) -> Results:
    samples = {role: Sample(rate, 0, 0, 0, 0, 0) for role, rate in rates.items()}
    return Results(Plan("redis"), "18", {"sessions": Comparison([samples], {BASELINE: 4, TUNED: 64})})


def test_page_matches_record():
    assert render_page(read_record(RESULTS)) == RESULTS.read_text(encoding="utf-8")


@pytest.mark.parametrize("name", SECTIONS)
def test_section_has_a_method_and_a_make_target(name):
    assert f"## {SECTIONS[name].title}\n" in RESULTS.with_name("README.md").read_text(encoding="utf-8")
    assert f"bench.{name} = $(RUN) {SECTIONS[name].module} " in RESULTS.with_name("benchmarks.mk").read_text()


def test_partial_run_keeps_other_figures(page):
    publish(page, "kills", {"solo": "1", "gevent": "2"}, PostgreSQL="18")
    publish(page, "rehearsal", {"compute": "3"})
    text = publish(page, "kills", {"solo": "4"}, PostgreSQL="18")
    assert "| solo | 4 |\n| gevent | 2 |" in text
    assert "| compute | 3 |" in text


@pytest.mark.parametrize("condition", ["harness", "hardware", "PostgreSQL"])
def test_run_under_other_conditions_discards_earlier_figures(page, condition, capsys):
    publish(page, "kills", {"solo": "1"}, **{condition: "earlier"})
    text = publish(page, "relay", {"rows": "2"}, **{condition: "later"})
    assert "Not measured on this release. Run `make bench NAME=kills`." in text
    assert f"{condition} later" in text
    assert f"these differ: {condition}." in capsys.readouterr().err


def test_full_run_continues_after_a_failure_and_keeps_no_earlier_figure(bench, page, monkeypatch, capsys):
    names = {section.module: name for name, section in SECTIONS.items()}

    def run_benchmark(command, **_):
        if (name := names[command[2]]) != "kills":
            publish(page, name, {"new": "2"})
        return subprocess.CompletedProcess(command, int(name == "kills"))

    publish(page, "kills", {"old": "1"})
    monkeypatch.setattr(subprocess, "run", run_benchmark)
    with pytest.raises(click.ClickException, match='NAME="kills"'):
        bench("all --skip peers")
    assert set(read_record(page).figures) == set(PUBLISHED) - {"kills", "peers"}
    assert "The kills benchmark took 0.0 min, and exited with status 1." in capsys.readouterr().err


def test_throughput_publishes_only_the_ratio_to_the_best_baseline(bench, page, capsys):
    with pytest.raises(SystemExit, match="0"):
        bench("__main__ --broker redis", run=returning(run_of(**{SUBJECT: 900, BASELINE: 100, TUNED: 300})))
    assert '`sessions=`, `track=["*"]` | 3.00 [3.00, 3.00] |' in page.read_text()
    assert "9.00" not in page.read_text()
    assert "at the default prefetch: 9.00" in capsys.readouterr().out


def test_throughput_links_to_the_figure_that_the_other_queues_share(bench, page):
    plans = []

    def run(plan, _):
        plans.append(plan)
        return Results(plan, "18")

    with pytest.raises(SystemExit, match="0"):
        bench("__main__ --profile bare_sessions", run=run)
    assert {plan.broker: plan.linked for plan in plans} == {"redis": ("bare_sessions",), "rabbitmq": ()}
    assert "| Bare, `sessions=` | [with the other queues](#other-job-queues) |" in page.read_text()


def test_throughput_keeps_one_brokers_figures_when_the_next_fails(bench, page):
    run = Mock(side_effect=[run_of(**{SUBJECT: 200, BASELINE: 100}), RuntimeError("no RabbitMQ")])
    with pytest.raises(SystemExit, match="3"):
        bench("__main__", run=run)
    assert read_record(page).figures["throughput"][0].details["rounds"] == 1


@pytest.mark.parametrize(
    ("plan", "profile", "rounds"),
    [
        (Plan("redis"), "once", 9),
        (Plan("redis"), "enqueue", 9),
        (Plan("redis"), "async", 3),
        (Plan("rabbitmq"), "once", 3),
        (Plan("redis", rounds=2), "once", 2),
    ],
)
def test_only_quoted_profiles_default_to_nine_rounds(plan, profile, rounds):
    assert plan.count_rounds(PROFILES[profile]) == rounds


def test_kills_are_recorded_with_their_arguments(bench, page):
    text = bench("kills --pool solo --kills 2", prepared=no_servers, count_repeats=Mock(side_effect=[0, 1, 0, 4]))
    assert "| solo, concurrency 1 | 2 | 0.0, at most 0 | 2.5, at most 4 |" in text
    assert read_record(page).figures["kills"][0].details["arguments"] == "--pool solo --kills 2"


def test_footprint_publishes_what_an_elected_worker_adds(bench):
    plain, elected = Footprint(1, 200, 0, 0, (0, 0)), Footprint(3, 250, 4, 4, (9, 9))
    text = bench(
        "footprint",
        prepared=no_servers,
        subprocess=Mock(check_output=returning(b"0.5 60 900")),
        measure_elected=lambda *arguments: plain if "plain" in arguments else elected,
        start_fleet=returning(nullcontext(Mock(measure=returning(elected), time_takeover=returning(5)))),
    )
    assert "| Jobs, after taking over | 2 | 50 | 4 | 9.0 |" in text
    assert "| Memory (RSS, MiB) | 60.0 | 60.0 |" in text


def test_no_broker_publishes_its_latency_beside_a_backlog(bench):
    latencies = returning({"ours": Latency(0.01, 1), "plain": Latency(0.004, 1)})
    text = bench("no_broker --only latency", prepared=no_servers, waiting=MagicMock(), latencies=latencies)
    assert "rows waiting in another queue | 2.5 (10.0 ms and 4.0 ms) |" in text


def test_peers_name_the_brokers_only_where_outcomes_differ(bench):
    def measure(broker, *_):
        effects = {"before": "once", "after": "repeated" if broker == "redis" else "once"}
        return {"server": "18", "contenders": {"dramatiq": {"ratio": [2, 1, 3], "version": "2", "effects": effects}}}

    row = "| Dramatiq 2 | 2.00 [1.00, 3.00] | 2.00 [1.00, 3.00] | once | repeated on Redis, once on RabbitMQ |"
    assert row in bench("peers.__main__", measure=measure)


def test_relay_publishes_its_summary(bench):
    text = bench("relay.__main__ --broker redis", staged=no_servers, figures=returning(FIGURES))
    assert "| Rows published per second | 2346 |" in text


def test_stall_that_misses_its_target_is_published(bench, page):
    cases = {"tenants": returning([Measure("backlog", "start", 0.02, 1.5, met=False)])}
    with pytest.raises(SystemExit, match="1"):
        bench("stalls.__main__", staged=no_servers, CASES=cases)
    assert "| start | 0.020 | 1.500 |" in page.read_text()


def test_limits_publish_a_paired_ratio(bench):
    rates = {"none": [100, 200], "concurrency": [50, 140], "rate": [80, 160]}
    measures = Mock(measure_rates=returning(rates), use_under_backlog=returning([]))
    servers = {name: MagicMock() for name in ("Servers", "Rig", "Cluster", "Sql", "end_on_sigterm")}
    text = bench("limits --broker redis", measures=measures, **servers)
    assert "concurrency limit that is never reached, relative to no limit | 0.60 [0.50, 0.70] |" in text


def test_scale_publishes_its_worst_times(bench, page):
    prunes = {"of few": PruneTiming(1, 1, 0.01), "of many": PruneTiming(9, 2, 0.3)}
    size = SizeResults(1000, Job(1.4, median([1.0])), prunes, RelayTiming(0.005, 2000), {"inbox": 0.4, "job": 0.04})
    with pytest.raises(SystemExit, match="0"):
        bench("scale.__main__", _measure=returning([size]))
    assert "| longest statement of a prune, ms | 300.0 |" in page.read_text()
    assert "| slowest listing command, ms | 400.0 |" in page.read_text()


def test_history_publishes_storage_and_throughput(bench):
    text = bench(
        "history",
        prepared=no_servers,
        measure_storage=returning({"disk per run, bytes": 150.4}),
        measure_rate=lambda *_, history: 90 if history else 100,
    )
    assert "| disk per run, bytes | 150 |" in text
    assert "| Short tracked tasks | 0.90 [0.90, 0.90] |" in text


def test_best_baseline_is_never_slower_than_the_default() -> None:
    [comparison] = run_of(**{SUBJECT: 200, BASELINE: 100, TUNED: 50}).comparisons.values()
    assert (comparison.best_ratio.value, comparison.prefetch) == (2.0, 4)
