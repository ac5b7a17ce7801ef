"""Services that read the settings at the key ``c``, and the status that they report."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from pydantic import BaseModel, Field

from recipes import Client, ConfigStore, Service
from recipes.config import reader_record
from recipes.config.admin.processes import ProcessList
from recipes.config.keys import readers_prefix
from recipes.config.reporting.status import Progress, encode_record
from tests.recipes.ctl.admin.commands import SECONDS
from tests.support.config_readers import readers_of
from tests.support.waiting import eventually

Declare = Callable[..., tuple[Service, Any]]


class Settings(BaseModel):
    size: int = Field(4, le=100)
    debug: bool = False


class Strict(Settings):
    size: int = Field(4, le=10)
    retired: bool = False


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader_record, "DELAY_SECONDS_MIN", 0.01)
    monkeypatch.setattr("recipes._core.rejected_watch.RETRY_SECONDS", 0.05)
    monkeypatch.setattr("recipes._core.mirror.prefix_mirror.CACHED_START_SECONDS", SECONDS)


@pytest.fixture
def declare(endpoint: str, namespace: str) -> Declare:
    def make(name: str, default: BaseModel, **options: Any) -> tuple[Service, Any]:
        svc = Service(name, endpoints=endpoint, namespace=namespace)
        return svc, svc.config("c", type(default), default=default, **options)

    return make


async def shows(kv: Client, *expected: tuple[str, int, str]) -> None:
    async def matches() -> bool:
        return (
            tuple((one.service, one.version, one.state) for one in await readers_of(ConfigStore(kv, "c"))) == expected
        )

    await eventually(matches)


def kinds(svc: Service) -> list[str]:
    return [problem.kind for problem in svc.health().problems]


async def states(kv: Client, key: str = "c") -> list[str]:
    return [one.status.state for one in await ProcessList(ConfigStore(kv, key)).read()]


async def store_records(kv: Client, reader: str, base_version: int) -> None:
    for key, version in {"c": 0, "common": base_version}.items():
        record = encode_record("shop", "web-1", "web-1", 7, Progress(version), reader=reader)
        await kv.put(readers_prefix(key, "model") + reader, record)
