"""A process that runs many instances that register, discover and read settings.

It reads commands from its input: ``declare COUNT SERVICES``, ``start`` and ``expect PROBE``. It prints a line when each
is done.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import sys
from dataclasses import dataclass

from recipes import Service

SERVICE_PREFIX = "web"
DEPENDENCY = "payments"
SETTINGS_KEY = "config/fleet"


@dataclass
class Settings:
    probe: str = ""


class Instance:
    """Registers with the default health check, and follows its own service, one other service and the settings."""

    def __init__(self, name: str, endpoints: str, ttl: int, port: int) -> None:
        self.service = Service(name, endpoints=endpoints, ttl=ttl)
        self.service.register(address="127.0.0.1", port=port, drain=0)
        self.service.discover(name)
        self._dependency = self.service.discover(DEPENDENCY)
        self._settings = self.service.config(SETTINGS_KEY, Settings, default=Settings())

    async def expect(self, probe: str) -> None:
        """Wait until both the settings and the other service's record have this value."""
        await self._settings.wait_for(lambda settings: settings.probe == probe)
        await self._dependency.wait_for(lambda view: [instance.version for instance in view.instances] == [probe])


async def main(endpoints: str, ttl: int) -> None:
    instances: list[Instance] = []
    listeners: list[asyncio.Server] = []
    while words := (await asyncio.to_thread(sys.stdin.readline)).split():
        match words:
            case ["declare", count, services]:
                for number in range(int(count)):
                    listeners.append(await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0))
                    port = listeners[-1].sockets[0].getsockname()[1]
                    instances.append(Instance(f"{SERVICE_PREFIX}{number % int(services)}", endpoints, ttl, port))
            case ["start"]:
                for instance in instances:
                    await instance.service.start()
            case ["expect", probe]:
                for instance in instances:
                    await instance.expect(probe)
        print(f"done {words[0]}", flush=True)


if __name__ == "__main__":
    # instances.py explains these settings.
    gc.set_threshold(10_000, 10, 1_000_000)
    sys.setswitchinterval(0.0005)
    logging.basicConfig(level=logging.ERROR)
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
