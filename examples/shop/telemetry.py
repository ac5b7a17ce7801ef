"""Tracing for the shop. With ``SHOP_TRACES=FILE``, its processes append their spans there as JSON.

A real deployment uses ``BatchSpanProcessor(OTLPSpanExporter())`` instead.
"""

import os


def configure(service: str) -> None:
    """Set the global provider. FastAPI and the recipes need nothing else."""
    if not (path := os.environ.get("SHOP_TRACES")):
        return
    from opentelemetry import trace
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

    exporter = ConsoleSpanExporter(
        out=open(path, "a"),  # noqa: SIM115  # open until the process exits
        formatter=lambda span: span.to_json(indent=None) + "\n",
    )
    resource = Resource.create({"service.name": service, "process.pid": os.getpid()})
    provider = TracerProvider(resource=resource)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
