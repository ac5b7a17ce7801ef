"""Wherever seconds are taken, a ``timedelta`` will do. The signatures say so, and mypy holds the code to them."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from datetime import timedelta
from importlib import import_module

import pytest

import recipes
from recipes import Client

NO_DURATIONS = {"weight", "percent", "rate", "share_max", "shares", "bytes_per_second", "done", "clock"}
"""Parameters whose numbers are something else."""

RESULTS = {"QueueStats", "Registration", "TaskStats"}
"""Classes that the recipes make, not programs."""


def parameters(package: str) -> Iterator[tuple[str, inspect.Parameter]]:
    """Yield the parameters of all that a package offers, each with the name of its call."""
    module = import_module(package)
    for name in module.__all__:
        offered = getattr(module, name)
        calls = inspect.getmembers(offered, inspect.isroutine) if inspect.isclass(offered) else [("", offered)]
        for method, call in calls:
            is_public = not method.startswith("_") or (method == "__init__" and name not in RESULTS)
            if is_public and (inspect.isfunction(call) or inspect.ismethod(call)):
                yield from ((f"{name}.{method}", one) for one in inspect.signature(call).parameters.values())


@pytest.mark.parametrize("package", ["recipes", "recipes.sync", "recipes.testing"])
def test_every_parameter_in_seconds_takes_a_timedelta(package: str) -> None:
    durations = {
        f"{call}({one.name})": str(one.annotation)
        for call, one in parameters(package)
        if one.name not in NO_DURATIONS
        and ("float" in str(one.annotation) or re.search("ttl$|seconds|timeout|delay|interval", one.name))
    }
    assert durations
    assert [name for name, annotation in durations.items() if "timedelta" not in annotation] == []


@pytest.mark.asyncio
async def test_recipes_accept_timedeltas_as_durations(kv: Client) -> None:
    long, short = timedelta(seconds=30), timedelta(milliseconds=10)
    async with (
        recipes.Registry(kv).register("api", "127.0.0.1:1", ttl=long, check_interval=long, drain=short),
        recipes.Group(kv, "crew").join("ada", ttl=long),
        recipes.Partitioner(kv, "shards", 1, ttl=long, settle=short) as member,
        recipes.RateLimiter(kv, "calls", 1, ttl=long),
        recipes.Once(kv, "migration", ttl=long, timeout=long),
        recipes.DoubleBarrier(kv, "round", 1, ttl=long, timeout=long),
        recipes.Cron(kv, "report", long, late=2 * long, retry=True, ttl=long) as cron,
        recipes.HotConfig(kv, "app", model=dict, default={}, debounce=short, debounce_max=long, resync=long) as config,
    ):
        await member.next(timeout=long)
        assert (await cron.next(timeout=long)).time.second in (0, 30)
        await config.publish({"size": 1}, timeout=long)
        await config.wait_for(bool, timeout=long)
        with pytest.raises(TimeoutError, match=r"in 0\.01 s"):
            await config.wait_refused(timeout=short)
