"""Collects the metrics of one scrape as objects of the Prometheus client library."""

from typing import Any, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric

from raftkv.server.support.histograms import Histogram


class Scrape:
    """Collects the metrics of one scrape. For a metric with labels, pass a mapping from label values to numbers."""

    def __init__(self, aliases: Mapping[str, str]) -> None:
        """`aliases` maps a metric's name to a second name under which it is also exported."""
        self._aliases = aliases
        self.families: list[Metric] = []

    def gauge(self, name: str, text: str, value: float | Mapping[Any, float], *labels: str) -> None:
        self._add(GaugeMetricFamily, name, text, value, labels)

    def counter(self, name: str, text: str, value: float | Mapping[Any, float], *labels: str) -> None:
        self._add(CounterMetricFamily, name, text, value, labels)

    def histogram(self, name: str, text: str, value: Histogram | Mapping[Any, Histogram], *labels: str) -> None:
        self._add(HistogramMetricFamily, name, text, value, labels)

    def _add(self, kind: Any, name: str, text: str, values: Any, labels: tuple[str, ...]) -> None:
        for shown_name in filter(None, (name, self._aliases.get(name))):
            family = kind(shown_name, text, labels=labels)
            for label_values, value in values.items() if labels else [((), values)]:
                if isinstance(value, Histogram):
                    family.add_metric(label_values, value.cumulative(), value.total_seconds)
                else:
                    family.add_metric(label_values, value)
            self.families.append(family)
