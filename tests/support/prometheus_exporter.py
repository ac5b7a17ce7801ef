"""A mark for the tests that older releases of OpenTelemetry's Prometheus exporter cannot pass."""

from importlib.metadata import version

import pytest
from packaging.version import Version

needs_correct_exporter = pytest.mark.skipif(
    Version(version("opentelemetry-exporter-prometheus")) < Version("0.61b0"),
    reason="this exporter mislabels a metric whose series have different attributes",
)
