"""Exits, and exceptions such as ``gevent.Timeout``, reach the caller from places that catch every other exception."""

import asyncio

import pytest
from pydantic import BaseModel, field_validator

from recipes import Client, HotConfig, Registry, Session
from tests.recipes.odd_failures.faults import DeadlinePassed


async def in_health_check(kv, leave):
    async def check():
        leave()

    async with Registry(kv).register("stock", "192.0.2.1:80", check=check):
        pass


async def in_listener(kv, leave):
    async with Session(kv) as session:
        session.add_listener(lambda state: leave())


async def in_validator(kv, leave):
    class Settings(BaseModel):
        size: int

        @field_validator("size")
        @classmethod
        def check(cls, size: int) -> int:
            return leave()

    await kv.put("settings", '{"size": 1}')
    async with HotConfig(kv, "settings", model=Settings):
        pass


async def in_on_invalid(kv, leave):
    config = HotConfig(kv, "settings", model=dict)
    await config.store.publish({"size": 1})
    await kv.put("settings", "[")
    config.on_invalid(lambda error: leave())
    async with config:
        pass


async def in_discovery_listener(kv, leave):
    async with Registry(kv).register("stock", "192.0.2.1:80"):
        view = Registry(kv).discover("stock")
        view.on_change(lambda change: leave())
        async with view:
            pass


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, DeadlinePassed])
@pytest.mark.parametrize("program", [in_health_check, in_listener, in_validator, in_on_invalid, in_discovery_listener])
def test_exit_ends_the_program(node, namespace, program, kind):
    exits = [kind()]

    def leave():
        if exits:
            raise exits.pop()

    async def main():
        async with Client(node.endpoint, namespace=namespace) as kv:
            await program(kv, leave)

    with pytest.raises(kind):
        asyncio.run(main())
