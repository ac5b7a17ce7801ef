"""Plans and deploys releases of a service in one namespace."""

from __future__ import annotations

import asyncio
import io
import json
import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from recipes import Client, Service, sync
from recipes.config.internals import keys_read_by
from recipes.config.keys import readers_prefix
from recipes.ctl.cli import main
from recipes.service.worker_info import read_workers
from tests.support.waiting import eventually

planned: Any = None
"""The service that ``kvctl`` imports."""

TARGET = f"{__name__}:planned"


class Site:
    """A store, and either async or blocking services."""

    def __init__(self, kv: Client, endpoint: str, *, is_blocking: bool, flags: tuple[str, ...] = ()) -> None:
        self.kv = kv
        self.unchecked: dict[str, str] = {}
        self.warnings: dict[str, dict[str, Any]] = {}
        self.advice: dict[str, list[str]] = {}
        self.endpoint = endpoint
        self.is_blocking = is_blocking
        self._flags = [f"--endpoints={endpoint}", "--command-timeout=60s", "--dial-timeout=60s", *flags]

    def service(self, name: str = "shop", formerly: str | None = None) -> Any:
        kind = sync.Service if self.is_blocking else Service
        svc = kind(name, endpoints=self.endpoint, namespace=self.kv.namespace.decode(), ttl=60, formerly=formerly)
        svc._runtime.deferral.limit_seconds = 0
        return svc

    async def kvctl(self, *words: str, stdin: str = "") -> tuple[int, str, str]:
        out, err = io.BytesIO(), io.BytesIO()
        code = await asyncio.to_thread(main, [*self._flags, *words], io.BytesIO(stdin.encode()), out, err, {})
        return code, out.getvalue().decode(), err.getvalue().decode()

    async def follow(self, finding: dict[str, Any], stdin: str = "") -> str:
        """Run a finding's command as it is printed."""
        [command] = finding["commands"]
        code, out, err = await self.kvctl(*shlex.split(command)[1:], stdin=stdin)
        assert code == 0, err
        return out

    async def plan(self, svc: Any, *flags: str, code: int) -> dict[str, dict[str, Any]]:
        """Return the findings by kind. ``svc`` is a service, or its name on the command line."""
        global planned
        planned = svc
        found, out, err = await self.kvctl("plan", svc if isinstance(svc, str) else TARGET, "-w", "json", *flags)
        assert found == code, out + err
        plan = json.loads(out)
        assert plan["needs_decision"] is (code == 7 and "--strict" not in flags)
        self.warnings = {one["kind"]: one for one in plan["warnings"]}
        self.advice = {one["kind"]: one["subjects"] for one in plan["advice"]}
        self.unchecked = {one["subject"]: one["reason"] for one in plan["unchecked"]}
        return {one["kind"]: one for one in plan["findings"]}

    @asynccontextmanager
    async def running(self, svc: Any) -> AsyncIterator[None]:
        """Start a service, and wait until its worker, its groups and its reader records are stored."""
        await (asyncio.to_thread(svc.start) if self.is_blocking else svc.start())
        try:
            if svc._runtime.declarations:
                await eventually(lambda: read_workers(self.kv, svc.name))
            for one in svc._runtime.declarations.of_kind("subscription"):
                shard = f"topics.groups/{one.name}/{one.group}/shards/0000"
                await eventually(lambda shard=shard: self.kv.get(shard))
            for config in svc._runtime.configs:
                for key in keys_read_by(config):
                    await eventually(partial(self._has_reader, key, svc.name))
            yield
        finally:
            await (asyncio.to_thread(svc.stop) if self.is_blocking else svc.stop())

    async def _has_reader(self, key: str, service: str) -> bool:
        records = await self.kv.range(readers_prefix(key), prefix=True)
        return any(json.loads(one.value)["service"] == service for one in records)

    async def deploy(self, svc: Any) -> None:
        async with self.running(svc):
            pass

    async def wait_for_count(self, prefix: str, count: int) -> None:
        async def is_reached() -> bool:
            return (await self.kv.range(prefix, prefix=True, count_only=True)).count == count

        await eventually(is_reached)
