"""`MetricSpec`, the definition of one Prometheus metric."""

from dataclasses import dataclass

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily


@dataclass(frozen=True, slots=True)
class MetricSpec:
    """A metric definition. `part` is the table or queue source that it is read from."""

    name: str
    part: str
    labels: tuple[str, ...]
    text: str

    def family(self) -> CounterMetricFamily | GaugeMetricFamily:
        """Return an empty metric family."""
        if self.name.endswith("_total"):
            return CounterMetricFamily(self.name, self.text, labels=self.labels)
        unit = "seconds" if self.name.endswith("_seconds") else ""
        return GaugeMetricFamily(self.name, self.text, labels=self.labels, unit=unit)


#: A metric, the values of its labels and its value.
Sample = tuple[MetricSpec, tuple[str, ...], float]
