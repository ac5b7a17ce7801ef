"""``VersionSplit`` behind a real view, while the shares, the instances and their ejections change at random."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from contextlib import suppress

import pytest

from recipes import (
    Client,
    Discovery,
    Ejection,
    Instance,
    NoInstanceError,
    Registry,
    Status,
    Strategy,
    VersionSplit,
    ZoneFirst,
)
from recipes.discovery.load_balancing import _fraction

pytestmark = pytest.mark.slow

VERSIONS = ["1.9", "1.10", "2.0"]
"""From the oldest to the newest."""

KEYS = [f"user-{number}" for number in range(30)]
STEPS = 150

Shares = dict[str, int]

STRATEGIES: dict[str, Callable[[Callable[[], Shares]], Strategy]] = {
    "split": VersionSplit,
    "zone within split": lambda shares: VersionSplit(shares, ZoneFirst("a")),
    "split within zone": lambda shares: ZoneFirst("a", VersionSplit(shares)),
}


def random_shares(rng: random.Random) -> Shares:
    shares: Shares = {}
    for version in rng.sample(VERSIONS, rng.randint(1, 3)):
        left = 100 - sum(shares.values())
        shares[version] = rng.choice([0, left, rng.randint(0, left)])
    return shares


def has_share(instance: Instance, shares: Shares) -> bool:
    return shares.get(instance.version, 100 - sum(shares.values())) > 0


async def change_an_instance(rng: random.Random, kv: Client, view: Discovery) -> None:
    """Add, replace or remove one of six instances, and wait until the view shows that."""
    name = str(rng.randrange(6))
    address = f"h:{rng.getrandbits(32)}"
    if rng.random() < 0.3:
        await kv.delete(f"services/carts/{name}")
        await view.wait_for(lambda _: all(instance.id != name for instance in view.instances))
        return
    record = {
        "address": address,
        "version": rng.choice(VERSIONS),
        "metadata": {"zone": rng.choice("ab")},
        "status": rng.choice(["up", "up", "up", "down", "draining"]),
    }
    await kv.put(f"services/carts/{name}", record)
    await view.wait_for(lambda _: any(instance.address == address for instance in view.instances))


def check_versions_without_a_share(view: Discovery, shares: Shares, tried: Collection[Instance]) -> None:
    """They get calls only if nothing else is registered, and a pick fails only if it has no choice."""
    allowed = [instance for instance in view.instances if has_share(instance, shares)] or view.instances
    choices = [instance for instance in allowed if instance.status is Status.UP and instance not in tried]
    for key in (None, *KEYS[:5]):
        chosen = None
        with suppress(NoInstanceError):
            chosen = view.pick(key=key, exclude=tried)
        assert chosen in (choices or [None])


def check_newest_version(view: Discovery, shares: Shares, working: Collection[Instance]) -> None:
    """Whatever the other shares are, it has the keys that release 0.15.0 gives it if it is named alone."""
    newest = max(shares, key=VERSIONS.index)
    if any(instance.version == newest for instance in working):
        own_keys = [key for key in KEYS if 100 * _fraction(key) < shares[newest]]
        assert all(view.pick(key=key).version == newest for key in own_keys)


@pytest.mark.asyncio
@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_calls_reach_the_right_version(kv: Client, strategy: str) -> None:
    rng = random.Random(strategy)
    shares = random_shares(rng)
    split = STRATEGIES[strategy](lambda: shares)
    failed: set[str] = set()
    async with Registry(kv).discover("carts", strategy=split, ejection=Ejection(failures=1, seconds=300)) as view:
        for _ in range(STEPS):
            await change_an_instance(rng, kv, view)
            failed &= {instance.id for instance in view.instances}
            if view.available and rng.random() < 0.2:
                failing = rng.choice(view.available)
                view.report(failing, failed=True)
                failed.add(failing.id)
            working = [instance for instance in view.available if instance.id not in failed]
            for _ in range(3):
                shares = random_shares(rng)
                check_versions_without_a_share(view, shares, ())
                check_versions_without_a_share(view, shares, [one for one in view.available if rng.random() < 0.4])
                # If the split is nested in a zone preference, the zone takes precedence, so this check does not apply.
                if strategy != "split within zone":
                    check_newest_version(view, shares, working)
