"""The demo's scenarios on a three-member cluster. Each checks its outcome and returns a summary."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import io
import signal
import sys
import time

from examples.demo.roles import Order, Settings
from examples.demo.supervisor import DemoError, Supervisor
from kvserver.commands.console import ConsoleProcess
from recipes import (
    Client,
    ConfigInvalidError,
    Lock,
    OutcomeUnknownError,
    Put,
    RecipeError,
    Service,
)
from recipes.testing import EmbeddedCluster

EXAMPLES = (
    "rwlock",
    "semaphore",
    "multilock",
    "counter",
    "barrier",
    "latch",
    "stm",
    "consumergroup",
)
"""The example programs that the last scenario runs."""


async def discovery(demo: Supervisor, svc: Service) -> str:
    """Three instances register; the killed one is deregistered."""
    demo.heading("1. Service discovery: three processes register under leases, one is killed")
    demo.code("svc.register(address=...)", 'svc.discover("payments").pick()')
    payments = svc.discover("payments")
    async with svc:
        names = ["service-1", "service-2", "service-3"]
        await demo.start("service", *names)
        await payments.wait_for(lambda view: len(view.available) == 3, timeout=60)
        demo.note(f"view: {', '.join(one.address for one in payments.available)}")
        demo.note(f"round robin picks: {', '.join(payments.pick().id for _ in range(4))}")
        await demo.kill("service-2")
        died = time.monotonic()
        await payments.wait_for(lambda view: len(view.available) == 2, timeout=60)
        demo.note(f"its lease expired after {time.monotonic() - died:.1f} s: two instances remain")
        left = sorted(one.id for one in payments.available)
    if left != ["service-1:8443", "service-3:8443"]:
        raise DemoError(f"the view holds {left}")
    return "a crashed instance is deregistered when its lease expires"


async def locking(demo: Supervisor, svc: Service) -> str:
    """Two workers contend; the holder dies; its token is fenced off."""
    demo.heading("2. Distributed lock: the holder is killed, the next gets a larger fencing token")
    demo.code('async with svc.lock("locks/nightly", timeout=120) as held:')
    await demo.start("worker", "worker-1")
    first = int((await demo.expect("worker-1", "holds the lock")).split()[-1])
    await demo.expect("worker-1", "guarded write accepted")
    lock = Lock(svc.client, "locks/nightly")
    async with asyncio.timeout(60), svc.client.watch("locks/nightly/", prefix=True) as queue:
        await demo.start("worker", "worker-2")
        async for _ in queue:
            if await lock.waiters():
                break
    holder = await lock.holder()
    assert holder is not None
    demo.note(
        f"holder: {holder.text}; waiting: {', '.join(one.text for one in await lock.waiters())}"
    )
    await demo.kill("worker-1")
    second = int((await demo.expect("worker-2", "holds the lock")).split()[-1])
    await demo.expect("worker-2", "released the lock")
    if second <= first:
        raise DemoError(f"fencing tokens went from {first} to {second}")
    demo.note(
        f"the token rose from {first} to {second}: "
        "a store that checks it rejects the old holder's writes"
    )
    return "a lock is released when its holder crashes, and fencing tokens increase"


async def election(demo: Supervisor, svc: Service) -> str:
    """Three candidates; the leader dies; another takes over."""
    demo.heading("3. Leader election: three candidates, the leader is killed, another takes over")
    demo.code('@svc.leader("planner")')
    names = ["candidate-1", "candidate-2", "candidate-3"]
    await demo.start("candidate", *names)
    leader, first = await demo.expect_one_of(names, "leads")
    await demo.kill(leader)
    died = time.monotonic()
    names.remove(leader)
    successor, second = await demo.expect_one_of(names, "leads")
    demo.note(f"{successor} took over {time.monotonic() - died:.1f} s after {leader} was killed")
    if int(second.split()[-1]) <= int(first.split()[-1]):
        raise DemoError(f"{leader} {first}, but {successor} {second}")
    return "a standby replaces a crashed leader"


async def pubsub(demo: Supervisor, svc: Service) -> str:
    """A subscriber replays the topic, then receives new messages."""
    demo.heading("4. Pub/sub: a late subscriber replays the topic, then receives new messages")
    demo.code(
        'svc.publish("orders", Order(id=1))',
        '@svc.subscribe("orders", group="billing", replay=True, timeout=60)',
    )
    for number in range(1, 4):
        await svc.publish("orders", Order(id=number), key="ada")
    demo.note("published orders 1 to 3 before the subscriber started")
    await demo.start("subscriber", "subscriber")
    await demo.expect("subscriber", "received order 3")
    await svc.publish("orders", Order(id=4), key="ada")
    await demo.expect("subscriber", "received order 4")
    return "a subscriber receives every message in order, including earlier ones"


async def configuration(demo: Supervisor, svc: Service) -> str:
    """A valid change is applied; an invalid one is rejected."""
    demo.heading("5. Hot reload: a valid change is applied, an invalid one is rejected")
    demo.code('svc.config("config/app", Settings)', '@settings.on_change("pool_size")')
    config = svc.config("config/app", Settings, default=Settings())
    async with svc:
        await demo.start("app", "app")
        await demo.expect("app", "runs with pool_size=8")
        await config.publish(Settings(pool_size=16))
        await demo.expect("app", "pool resized from 8 to 16")
        try:
            await config.publish(Settings.model_construct(pool_size=-2))
        except ConfigInvalidError:
            demo.note("publish() rejects invalid settings before storing them")
        else:
            raise DemoError("an invalid configuration was published")
    demo.note("writing pool_size=-1 directly, bypassing validation")
    await svc.client.put("config/app", '{"pool_size": -1}')
    await demo.expect("app", "rejected invalid settings")
    return "settings reload without a restart, and invalid ones are never applied"


async def fencing(demo: Supervisor, svc: Service) -> str:
    """A write guarded by a token that is no longer valid."""
    demo.heading("6. Fencing: a former lock holder tries to write")
    async with svc.lock("locks/fenced", timeout=60) as held:
        stale = held.guard()
    result = await svc.client.txn(when=[stale], then=[Put("results/fenced", "too late")])
    if result.succeeded:
        raise DemoError("a write guarded by a released lock was accepted")
    demo.note("the guard rejected the write")
    return "a former holder's guarded write is rejected"


async def failover(demo: Supervisor, svc: Service, cluster: EmbeddedCluster) -> str:
    """The cluster loses its leader while a lock is held."""
    demo.heading("7. Failover: the cluster's leader is killed while a lock is held")
    async with svc.lock("locks/failover", timeout=60) as held:
        leader = await asyncio.to_thread(cluster.leader)
        demo.note(
            f"lock held with token {held.fencing_token}; {leader.name} leads the cluster: kill -9"
        )
        await asyncio.to_thread(leader.kill)
        died = time.monotonic()
        while True:
            try:
                result = await svc.client.txn(
                    when=[held.guard()], then=[Put("results/failover", "done")]
                )
                break
            except OutcomeUnknownError:
                demo.note(
                    "the response to a write was lost with the leader; "
                    "the write is idempotent, so it is retried"
                )
        if not result.succeeded:
            raise DemoError("the lock was lost with the leader")
        demo.note(
            f"the next guarded write was accepted {time.monotonic() - died:.1f} s later, "
            "with the lock still held"
        )
    await asyncio.to_thread(leader.start)
    written = await svc.client.put("results/failover", "compared")
    hashes = set()
    for member in cluster.members:
        async with Client(member.endpoint) as one:
            await one.get("results/failover")  # linearizable, so the member has caught up
            hashes.add((await one.maintenance.hash_kv(revision=written.revision)).hash)
    if len(hashes) != 1:
        raise DemoError(f"the members' hashes differ: {hashes}")
    demo.note(f"{leader.name} restarted and caught up: all members have the same hash")
    return "a lock survives a cluster failover, and the restarted member catches up"


async def more_recipes(demo: Supervisor, svc: Service) -> str:
    """Run some of the example programs."""
    demo.heading("8. More recipes (examples/*.py)")
    for name in EXAMPLES:
        printed = io.StringIO()
        with contextlib.redirect_stdout(printed):
            await importlib.import_module(f"examples.{name}").main(svc.client)
        for line in printed.getvalue().splitlines():
            demo.note(f"{name:>13} | {line}")
    return f"{len(EXAMPLES)} more recipes, each a short program"


async def run() -> int:
    """Run all scenarios on an embedded cluster.

    Returns:
        The process's exit code.
    """
    started = time.monotonic()
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(EmbeddedCluster(3))
        endpoints = ",".join(cluster.endpoints)
        svc = Service("demo", endpoints=endpoints, ttl=15)
        demo = await stack.enter_async_context(Supervisor(endpoints))
        print(
            f"Cluster started; try: kvctl --endpoints {endpoints} endpoint status -w table",
            flush=True,
        )
        summary: list[str] = []
        try:
            for scenario in (discovery, locking, election, pubsub, configuration, fencing):
                summary.append(await scenario(demo, svc))
            summary.append(await failover(demo, svc, cluster))
            summary.append(await more_recipes(demo, svc))
        except (DemoError, RecipeError, TimeoutError) as error:
            print(f"\nThe demo failed: {type(error).__name__}: {error}", file=sys.stderr)
            return 1
        demo.heading(f"Done in {time.monotonic() - started:.0f} s. Summary:")
        for fact in summary:
            demo.note(f"- {fact}")
        if sys.stdin.isatty() and sys.stdout.isatty():
            await show_console(demo, cluster)
    return 0


async def show_console(demo: Supervisor, cluster: EmbeddedCluster) -> None:
    """Serve the web console, and keep the cluster and its clients running until Ctrl-C."""
    console = ConsoleProcess(cluster.endpoints)
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, stop.set)
    try:
        address = await console.start()
        if address is not None:
            demo.heading(f"Web console: {address}  (Ctrl-C to stop)")
            await stop.wait()
    finally:
        await console.stop()


def main() -> int:
    """Run the demo, and return the exit code."""
    try:
        return asyncio.run(run())
    except KeyboardInterrupt:
        return 130
