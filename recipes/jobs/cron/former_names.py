"""Finds the run that a job has made under another name, so that a rolled-back rename does not repeat it.

A service names its jobs after their functions. When the old name returns, its history shows a missed run. That run was
made under another name if all of this holds for another job of the service:

- This process does not declare it.
- Its latest run is for that time, and for the same schedule.
- It did not run beside this job at this job's latest time, as the job of another program with the same service name
  would have.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvserver.errors import Code
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.errors import ClientError
from recipes.jobs.cron.active_runs import ENDED, SKIPPED
from recipes.jobs.cron.keys import LAST_RUN, RUNS
from recipes.jobs.cron.missed_runs import MISSED

logger = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class FormerRun:
    """A run under another name.

    Attributes:
        job: That name.
        record: The history record that stands for the run under the present name.
    """

    job: str
    record: str


class FormerNames:
    """The jobs of a service that this process does not declare.

    Args:
        client: The client.
        prefix: What the default names of the service's jobs start with.
        is_declared: Returns whether this process declares a job.
    """

    def __init__(self, client: Client, prefix: str, is_declared: Callable[[str], bool]) -> None:
        self._client = client
        self._prefix = prefix
        self._is_declared = is_declared

    async def find_run(self, job: str, time: str, *, owner_suffix: str, must_succeed: bool) -> FormerRun | None:
        """Return the run that was made for a job's scheduled time under another name, if there is one.

        Args:
            owner_suffix: Identifies the job's schedule.
            must_succeed: Whether an unfinished or failed run counts as none, because the job would retry it.
        """
        try:
            latest = await self._client.range(LAST_RUN + self._prefix, prefix=True)
            times = {item.key.removeprefix(LAST_RUN): item.text for item in latest}
            for other in filter(self._is_former_name, times):
                if times[other] != time:
                    continue
                owner, state = await self._read_run(other, time)
                if not owner.endswith(owner_suffix) or (must_succeed and state != ENDED):
                    continue
                if not await self._ran_beside(job, other):
                    return FormerRun(other, f"{owner} {state or ENDED}")
        except ClientError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
            logger.info("job %r: runs under other names are unknown: %s", job, error, extra={"cron_job": job})
        return None

    def _is_former_name(self, job: str) -> bool:
        # A name with a further dot belongs to another service, whose name starts with this one's.
        return job.removeprefix(self._prefix).isidentifier() and not self._is_declared(job)

    async def _ran_beside(self, job: str, other: str) -> bool:
        last = await self._client.get(LAST_RUN + job)
        if last is None:
            return False
        owner, _ = await self._read_run(job, last.text)
        other_owner, _ = await self._read_run(other, last.text)
        # Equal owners mean one run, which was recorded under both names after an earlier rollback.
        return other_owner not in ("", owner)

    async def _read_run(self, job: str, time: str) -> tuple[str, str]:
        """Return the owner and the state of a run. Both are empty if no run was started."""
        record = await self._client.get(f"{RUNS}{job}/{time}")
        # A record starts with its owner, which has two words, so the third word is the state.
        words = [] if record is None else record.value.decode(errors="replace").split(" ", 3)
        state = words[2] if len(words) > 2 else ""
        return ("", "") if state in (MISSED, SKIPPED) else (" ".join(words[:2]), state)
