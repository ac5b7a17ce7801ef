"""OpenTelemetry's global providers can be set only once per process; this lets each test set its own."""

from __future__ import annotations

import pytest

from recipes._runtime import instruments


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
