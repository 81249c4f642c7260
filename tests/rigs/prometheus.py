"""A Prometheus server with the alerting rules from `deploy/prometheus`."""

from __future__ import annotations

import json
import shutil
import urllib.parse
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness.dev.process import ProcessTree
from harness.dev.server import Service
from tests.rigs.urls import read_url
from tests.rigs.workers import ROOT

RULES = ROOT / "deploy" / "prometheus" / "rules.yml"


class Prometheus(Service):
    """Scrape `targets` (host:port) and evaluate the rules every second."""

    name = "prometheus"

    def __init__(self, folder: Path, targets: Sequence[str]) -> None:
        super().__init__(folder)
        self.targets = list(targets)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def _launch(self) -> ProcessTree:
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(RULES)],
            "scrape_configs": [{"job_name": "harness", "static_configs": [{"targets": self.targets}]}],
        }
        file = self.folder / "prometheus.yml"
        file.write_text(json.dumps(config))  # JSON is YAML
        program = shutil.which("prometheus")
        assert program is not None, "prometheus is not installed (apt-get install prometheus)"
        options = [f"--config.file={file}", f"--storage.tsdb.path={self.folder / 'data'}"]
        options += [f"--web.listen-address=127.0.0.1:{self.port}", "--log.level=warn"]
        return ProcessTree([program, *options], folder=self.folder, log=self.folder / "log")

    def _is_ready(self) -> bool:
        try:
            return self._get("/-/ready").startswith(b"Prometheus")
        except OSError:
            return False

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the samples of an instant query. Raise HTTPError if the expression is invalid."""
        answer = json.loads(self._get("/api/v1/query?" + urllib.parse.urlencode({"query": expression})))
        found: list[dict[str, Any]] = answer["data"]["result"]
        return found

    def value(self, expression: str) -> float | None:
        """Return the sum of a query's samples, or None if there are none."""
        found = self.query(expression)
        return sum(float(sample["value"][1]) for sample in found) if found else None

    def firing(self) -> set[str]:
        """Return the names of the firing alerts."""
        return {sample["metric"]["alertname"] for sample in self.query('ALERTS{alertstate="firing"}')}

    def _get(self, path: str) -> bytes:
        return read_url(self.url + path, timeout=10)
