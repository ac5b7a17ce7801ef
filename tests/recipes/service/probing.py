"""Asks a service's probes, and parses its metrics."""

from __future__ import annotations

from collections import Counter

from prometheus_client.parser import text_string_to_metric_families
from tornado.httpclient import AsyncHTTPClient
from tornado.iostream import StreamClosedError
from tornado.simple_httpclient import HTTPStreamClosedError

from tests.support.waiting import SECONDS_MAX


async def get(url: str, method: str = "GET") -> tuple[int, str]:
    """Return the status and the body. The status is 0 if nothing listens."""
    client = AsyncHTTPClient(force_instance=True)
    try:
        response = await client.fetch(url, method=method, raise_error=False, request_timeout=SECONDS_MAX)
    except (ConnectionError, StreamClosedError, HTTPStreamClosedError):
        return 0, ""
    finally:
        client.close()
    return response.code, response.body.decode().strip()


class Scrape:
    """The response to a scrape, which must be valid and have no metric or series twice."""

    def __init__(self, text: str | bytes) -> None:
        text = text.decode() if isinstance(text, bytes) else text
        families = list(text_string_to_metric_families(text))
        self.samples = [sample for family in families for sample in family.samples]
        types = [line.split()[2] for line in text.splitlines() if line.startswith("# TYPE")]
        series = [(sample.name, *sorted(sample.labels.items())) for sample in self.samples]
        assert [name for name, count in Counter([*types, *series]).items() if count > 1] == []

    def values(self, name: str, **labels: str) -> list[float]:
        return [one.value for one in self.samples if one.name == name and labels.items() <= one.labels.items()]
