"""A survey that runs only while somebody looks: its watch gets every write, which no idle console is to cost."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from recipes.client.client import Client
from recipes.client.retry import is_transient
from recipes.errors import ClientError
from recipes.inventory.live_catalog import Survey

IDLE_SECONDS = 600.0
"""So long after the last look it ends."""

FIRST_SECONDS = 0.5
"""How long a page waits for the listing; then it says that it is not complete yet."""


class SurveyOnDemand:
    """The survey of one visitor.

    Args:
        client: Their client.
        user: Their name in the cluster.
    """

    def __init__(self, client: Client, user: str) -> None:
        self._client = client
        self._user = user
        self._survey: Survey | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._idle: asyncio.TimerHandle | None = None

    async def current(self) -> Survey:
        """Return the survey, begun now if none runs, or if the visitor has lost a right since it began."""
        if self._survey is not None:
            try:
                await self._survey.check_access()
            except ClientError as error:
                if not is_transient(error):  # the survey reports an outage itself
                    self._stop()
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            if not task.cancelled():  # a defect: it shows, and the next look begins anew
                self._stop()
                task.result()
        survey = self._survey
        if survey is None:
            survey = self._survey = Survey(self._client, user=self._user)
            self._tasks.append(asyncio.create_task(survey.run(), name="console-survey"))
        if self._idle is not None:
            self._idle.cancel()
        self._idle = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._stop)
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_SECONDS):
                await survey.tried.wait()
        return survey

    def _stop(self) -> None:
        self._survey = None
        if self._idle is not None:
            self._idle.cancel()
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """End it."""
        self._stop()
        if self._tasks:
            await asyncio.wait(self._tasks)
