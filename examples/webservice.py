"""A Tornado service that registers itself and hot-reloads its settings.

``service`` is the application. ``main`` starts two instances, calls them as another service would,
and changes their settings. ::

    python -m examples.webservice

It prints::

    two instances: hello, ada
    after a change: good evening, ada
    after an invalid change: good evening, ada
    after one instance stops: good evening, ada
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from pydantic import BaseModel, Field
from tornado.httpclient import AsyncHTTPClient
from tornado.httpserver import HTTPServer
from tornado.netutil import bind_sockets
from tornado.web import Application, RequestHandler

from examples.running import run
from recipes import Client, ConfigStore, Discovery, HotConfig, Registry

CONFIG = "config/greeter"


class Settings(BaseModel):
    """The service's settings."""

    greeting: str = Field(default="hello", min_length=1)


class Greeting(RequestHandler):
    """Greets the name in the path."""

    def initialize(self, config: HotConfig[Settings]) -> None:
        """Store the configuration; each request reads its active version."""
        self._config = config

    def get(self, name: str) -> None:
        """Greet."""
        self.write(f"{self._config.current.greeting}, {name}")


@asynccontextmanager
async def service(kv: Client) -> AsyncIterator[HotConfig[Settings]]:
    """Serve on a free port, registered while the health check passes."""
    async with HotConfig(kv, CONFIG, model=Settings, default=Settings()) as config:
        server = HTTPServer(Application([(r"/greet/(\w+)", Greeting, {"config": config})]))
        sockets = bind_sockets(0, "127.0.0.1")
        server.add_sockets(sockets)
        address = f"127.0.0.1:{sockets[0].getsockname()[1]}"

        async def healthy() -> bool:
            return (await AsyncHTTPClient().fetch(f"http://{address}/greet/me")).code == 200

        try:
            async with Registry(kv).register("greeter", address, ttl=10, check=healthy, drain=0.2):
                yield config
        finally:
            # The instance has drained and deregistered by now.
            server.stop()
            await server.close_all_connections()


async def call(greeters: Discovery) -> str:
    """Call an instance, as another service would."""
    async with greeters.borrow() as instance:
        response = await AsyncHTTPClient().fetch(f"http://{instance.address}/greet/ada")
        return response.body.decode()


async def main(kv: Client) -> None:
    """Start two instances, and change their settings."""
    kv = kv.namespaced("examples/webservice/")
    await kv.delete(CONFIG)  # reset after an earlier run
    async with Registry(kv).discover("greeter") as greeters, service(kv) as first:
        async with AsyncExitStack() as stack:
            second = await stack.enter_async_context(service(kv))
            await greeters.wait_for(lambda view: len(view.available) == 2)
            print(f"two instances: {' '.join({await call(greeters), await call(greeters)})}")

            store = ConfigStore(kv, CONFIG)
            await store.publish('{"greeting": "good evening"}', why="it is late")
            for config in (first, second):
                await config.wait_for(lambda settings: settings.greeting == "good evening")
            print(f"after a change: {' '.join({await call(greeters), await call(greeters)})}")

            await store.publish('{"greeting": ""}')
            for config in (first, second):
                await config.wait_refused()
            print(f"after an invalid change: {await call(greeters)}")

        await greeters.wait_for(lambda view: len(view.available) == 1)
        print(f"after one instance stops: {await call(greeters)}")


if __name__ == "__main__":
    run(main)
