"""OpenTelemetry's global providers can be set only once per process; this lets each test set its own."""

from __future__ import annotations

from importlib.metadata import version

import pytest
from packaging.version import Version

from recipes._runtime import instruments

needs_correct_exporter = pytest.mark.skipif(
    Version(version("opentelemetry-exporter-prometheus")) < Version("0.61b0"),
    reason="this exporter mislabels a metric whose series have different attributes",
)


def reset_providers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unset the global providers and a service's own instruments until the end of the test, which may set them."""
    from opentelemetry import trace
    from opentelemetry.metrics import _internal as metrics
    from opentelemetry.util._once import Once

    monkeypatch.setattr(instruments, "_local", None)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER_SET_ONCE", Once())
    monkeypatch.setattr(metrics, "_METER_PROVIDER", None)
    monkeypatch.setattr(metrics, "_METER_PROVIDER_SET_ONCE", Once())
    monkeypatch.setattr(metrics, "_PROXY_METER_PROVIDER", metrics._ProxyMeterProvider())
