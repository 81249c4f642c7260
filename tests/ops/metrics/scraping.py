"""Scrape the metrics of a service or of a worker's port."""

from __future__ import annotations

import re
import urllib.request
from typing import Any
from urllib.error import HTTPError

from prometheus_client.openmetrics.parser import text_string_to_metric_families as read_openmetrics
from prometheus_client.parser import text_string_to_metric_families

from harness.ops.metrics.collector import ServiceMetrics, exposition
from tests.rigs.workers import Worker, until


def scrape(harness):
    """Return the samples of each of the service's metrics, by name."""
    metrics = ServiceMetrics(harness)
    families = text_string_to_metric_families(exposition(metrics).decode())
    assert not metrics.failing
    return {family.name: family.samples for family in families}


class WorkerPort:
    """A worker's metrics port, read from its log."""

    def __init__(self, worker: Worker) -> None:
        until(lambda: worker.has_logged("/ready of this worker at"), 60)
        (*_, self.url) = re.findall(r"of this worker at (\S+)", worker.text())

    def get(self, path: str) -> tuple[int, str]:
        request = urllib.request.Request(self.url + path, headers={"Accept": "application/openmetrics-text"})
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as answer:
                return answer.status, answer.read().decode()
        except HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def samples(self, name: str, **labels: str) -> list[Any]:
        # Parsing the whole response takes 50 ms, and this is polled.
        family = re.sub("_(total|bucket|count|sum)$", "", name)
        lines = [line for line in self.get("/metrics")[1].splitlines() if family in line or line == "# EOF"]
        families = read_openmetrics("\n".join([*lines, ""]))
        found = [sample for family in families for sample in family.samples if sample.name == name]
        return [one for one in found if labels.items() <= one.labels.items()]

    def value(self, name: str, **labels: str) -> float:
        return float(sum(sample.value for sample in self.samples(name, **labels)))
