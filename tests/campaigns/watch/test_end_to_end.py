"""A dead letter reaches the metrics, Prometheus rules and alerts, and Grafana's queries return data."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from urllib.parse import urlencode

import pytest

from harness.ops.metrics import collector as metrics
from harness.ops.metrics import port as metrics_port
from tests.campaigns.watch.run import PENDING, AlertCounts, Rig
from tests.campaigns.watch.stalls import EXPECTED, Stalls
from tests.rigs.browser import SCREENSHOTS, running
from tests.rigs.prometheus import Prometheus
from tests.rigs.servers import Servers
from tests.rigs.workers import ROOT, until


@pytest.mark.prometheus
def test_dead_letter_is_reported_everywhere_until_replayed(servers: Servers, redis_url: str, tmp_path: Path) -> None:
    counts = AlertCounts(rounds=1)
    rig = Rig(servers, redis_url, tmp_path)
    with rig.stack:
        rig.round(0, 1, counts, faults=False)
        assert_dashboard_queries_work(rig.prometheus)
        rig.drain(counts)
        take_picture(rig.prometheus)
        counts.count(rig.hook)
    assert (counts.opened, counts.closed, counts.lost, counts.duplicated) == (1, 1, 0, 0)
    assert counts.gauge_after_drain == 0


def take_picture(prometheus: Prometheus) -> None:
    """Capture the last minute of the gauge for the docs, if screenshots are enabled."""
    if SCREENSHOTS not in os.environ:
        return
    with running() as browser:
        asked = urlencode({"g0.expr": PENDING, "g0.tab": 0, "g0.range_input": "1m"})
        page = browser.open(f"{prometheus.url}/classic/graph?{asked}", height=790)
        page.wait_for_timeout(2000)  # the graph is drawn once its query returns
        browser.shot(page, "prometheus-graph")


def assert_dashboard_queries_work(prometheus: Prometheus) -> None:
    """Assert that each dashboard query returns data, except those about sources, which this app lacks."""
    panels = json.loads((ROOT / "deploy/grafana/harness.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    assert len(queries) > 20
    until(lambda: prometheus.value("harness_job_handler_seconds_count") is not None, 30)
    figures = {figure.name: figure.labels for figure in (*metrics.METRICS, *metrics_port.METRICS)}
    for query in queries:
        found = prometheus.query(query.replace("$service", ".*").replace("$__rate_interval", "1m"))
        (name,) = set(re.findall(r"harness_\w+", query))
        labels = figures[name.removesuffix("_bucket")]
        for grouped in re.findall(r"by \((.*?)\)", query):
            assert set(grouped.split(", ")) <= {*labels, "le"}, query
        if "> 0" not in query and "source" not in query:
            assert found, query


def test_only_stopped_work_alerts_until_it_recovers(database: str, redis_url: str, tmp_path: Path) -> None:
    rig = Stalls(redis_url, database, tmp_path)
    with rig.stack:
        rig.start()
        assert rig.soak(2 * rig.margin) == set()
        assert rig.stall() == EXPECTED
        assert {one.json["data"]["severity"] for one in rig.hook.requests} == {"normal"}
        assert rig.recover() == EXPECTED
