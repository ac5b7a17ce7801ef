"""Service discovery: instances register, and clients balance their calls across them.

    python -m examples.discovery

It prints::

    round robin: 10.0.0.1:80, 10.0.0.2:80
    sticky for ada: 10.0.0.1:80, 10.0.0.1:80, 10.0.0.1:80
    while 10.0.0.1:80 drains: 10.0.0.2:80, 10.0.0.2:80, 10.0.0.2:80
    after shutdown: service 'payments' has no instance; wait_for() waits for one
"""

from __future__ import annotations

from examples.running import run
from recipes import Client, NoInstanceError, Registry, Rendezvous


async def main(kv: Client) -> None:
    """Register two instances, pick among them, and shut them down."""
    registry = Registry(kv.namespaced("examples/discovery/"))
    async with registry.discover("payments") as payments:
        async with (
            registry.register("payments", "10.0.0.1:80", instance_id="1", ttl=10) as first,
            registry.register("payments", "10.0.0.2:80", instance_id="2", ttl=10),
        ):
            await payments.wait_for(lambda view: len(view.available) == 2)
            print("round robin:", ", ".join(sorted(payments.pick().address for _ in range(2))))
            sticky = [payments.pick(strategy=Rendezvous(), key="ada").address for _ in range(3)]
            print("sticky for ada:", ", ".join(sticky))

            await first.update(status="draining")
            await payments.wait_for(lambda view: len(view.available) == 1)
            print("while 10.0.0.1:80 drains:", ", ".join(payments.pick().address for _ in range(3)))

        await payments.wait_for(lambda view: not view.instances)
        try:
            payments.pick()
        except NoInstanceError as error:
            print("after shutdown:", error)


if __name__ == "__main__":
    run(main)
