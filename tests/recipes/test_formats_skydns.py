"""Records for CoreDNS, read by the rules of its etcd plugin: which record may answer which question."""

from __future__ import annotations

import ipaddress
import json

import pytest

from recipes import Client, Instance, Registry
from recipes.client.types import Json
from recipes.formats import SkyDns

pytestmark = pytest.mark.asyncio

SECONDS = 60
SERVICE = "payments.example.local"


def _kind(record: dict[str, Json]) -> str:
    """Return what CoreDNS takes a record for (``Service.HostType``)."""
    host = record.get("host") or ""
    try:
        return "A" if ipaddress.ip_address(str(host)).version == 4 else "AAAA"
    except ValueError:
        return "TXT" if record.get("text") else "CNAME"


async def ask(kv: Client, name: str, question: str) -> list[str]:
    """Return what CoreDNS answers: it looks below the name in small letters, and if nothing is there at the name."""
    path = "/skydns/" + "/".join(reversed(name.lower().split(".")))
    items = await kv.range(f"{path}/", prefix=True) or [found for found in [await kv.get(path)] if found]
    records: list[dict[str, Json]] = [json.loads(item.value) for item in items]
    asked = [record for record in records if record.get("host") or (question == "TXT" and record.get("text"))]
    kinds = ("A", "AAAA", "CNAME") if question == "SRV" else (question, "CNAME") if question != "TXT" else ("TXT",)
    return sorted(str(record["text" if question == "TXT" else "host"]) for record in asked if _kind(record) in kinds)


async def test_skydns_records_resolve_in_the_matching_a_aaaa_and_srv_queries(kv: Client) -> None:
    registry = Registry(kv, format="skydns")
    async with (
        registry.register(SERVICE, "10.0.0.5:443", instance_id="a", metadata={"text": "v=1"}),
        registry.register(SERVICE, "db.example.com:443", instance_id="b", metadata={"text": "v=2"}) as named,
        registry.register(SERVICE, "[fd00::1]:443", instance_id="c"),
        registry.discover(SERVICE) as view,
    ):
        assert await ask(kv, SERVICE, "A") == ["10.0.0.5", "db.example.com"]
        assert await ask(kv, SERVICE, "AAAA") == ["db.example.com", "fd00::1"]
        assert await ask(kv, SERVICE, "SRV") == ["10.0.0.5", "db.example.com", "fd00::1"]
        assert await ask(kv, SERVICE, "TXT") == ["v=1", "v=2"]
        assert [(one.id, dict(one.metadata)) for one in view.instances] == [
            ("a", {"text": "v=1"}),
            ("b", {"text": "v=2"}),
            ("c", {}),
        ]
        assert view.invalid_records == 0
        await named.update(metadata={}, timeout=SECONDS)
        assert await ask(kv, SERVICE, "TXT") == ["v=1"]
        await named.update(metadata={"text": "v=3"}, timeout=SECONDS)
        await named.update(status="draining", timeout=SECONDS)
        assert await ask(kv, SERVICE, "TXT") == ["v=1"]
        assert await ask(kv, SERVICE, "SRV") == ["10.0.0.5", "fd00::1"]
    assert not await kv.range("/skydns/", prefix=True)


async def test_skydns_instance_id_is_lowercased_so_that_dns_finds_it(kv: Client) -> None:
    async with Registry(kv, format="skydns").register(SERVICE, "10.0.0.5:443", instance_id="Web-1") as registration:
        assert registration.instance.id == "web-1"
        assert await ask(kv, f"Web-1.{SERVICE}", "A") == ["10.0.0.5"]


@pytest.mark.parametrize("address", [":80", "a:0", "a:65536", "a:http"])
async def test_skydns_rejects_an_address_without_a_host_or_with_an_invalid_port(address: str) -> None:
    with pytest.raises(ValueError, match="expected host:port"):
        SkyDns().encode(Instance(SERVICE, "a", address), 10)
