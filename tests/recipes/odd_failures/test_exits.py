"""An exit is not a failure: it still ends an async program from the places that catch every other exception."""

import asyncio

import pytest
from pydantic import BaseModel, field_validator

from recipes import Client, HotConfig, Registry, Session


async def in_health_check(kv, leave):
    async def check():
        leave()

    async with Registry(kv).register("stock", "192.0.2.1:80", check=check):
        await asyncio.Event().wait()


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
        await asyncio.Event().wait()


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt])
@pytest.mark.parametrize("program", [in_health_check, in_listener, in_validator])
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
