"""Authentication, for scripts in which an operator revokes the workers' permission."""

from __future__ import annotations

import asyncio
import os

from recipes import Client
from tests.campaigns.engine_model.fleet import ENDPOINT
from tests.campaigns.engine_model.script import Step, record
from tests.campaigns.engine_model.simulation import Simulation

USER = "worker"
PASSWORD = "simulated"

NOTICE_SECONDS = 5.0
"""How long a worker may take to reconnect and report that it is denied."""


@record
class Revoke(Step):
    """Deny the workers all access for a while. Their connections are reset, so that they must watch again."""

    seconds: float = 3


class Permissions:
    """The workers' role. Authentication stays off in scripts that never revoke it."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._is_needed = any(isinstance(step, Revoke) for step in simulation.script.steps)
        self._is_revoked = False

    async def set_up(self) -> Client:
        """Return the operator's client."""
        self._client = Client(ENDPOINT)
        if self._is_needed:
            auth = self._client.auth
            for name in ("root", USER):
                await auth.add_user(name, PASSWORD)
                await auth.add_role(name)
                await auth.grant_role(name, name)
            await self._grant()
            await auth.enable()
            await self._client.close()
            self._client = Client(ENDPOINT, user="root", password=PASSWORD)
        return self._client

    def log_in(self) -> None:
        """Give the current process the workers' credentials."""
        if self._is_needed:
            os.environ["KVCTL_USER"] = f"{USER}:{PASSWORD}"

    async def revoke(self, step: Revoke) -> None:
        if self._is_revoked:
            return
        self._is_revoked = True
        fleet = self._simulation.fleet
        fleet.note_outage(None, step.seconds)
        await self._client.auth.revoke_permission(USER, "", prefix=True)
        denied = [worker for worker in fleet.running if worker.is_serving]
        for worker in denied:
            fleet.cut(worker, 0, resets=True)
        await asyncio.sleep(step.seconds)
        for worker in denied:
            has_noticed = self._simulation.network.reachable_at(worker) < self._simulation.world.now - NOTICE_SECONDS
            if worker.is_serving and has_noticed and "watch_denied" not in self._simulation.problems(worker):
                self._simulation.report("convergence/silent denial", f"{worker.name} does not report its denied watch")
        await self._grant()
        self._is_revoked = False

    async def _grant(self) -> None:
        await self._client.auth.grant_permission(USER, "readwrite", "", prefix=True)
