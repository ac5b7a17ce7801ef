"""Finds a run that a job has made under another name, so that rolling back a rename does not repeat the run.

A service names its jobs after their functions. When a rollback brings the old name back, its history shows a missed
run. That run was made under another name if all of this holds for another job of the service:

- This process does not declare that other job.
- Its latest run is for that time, and for the same schedule.
- It did not also run at this job's latest time. If it did, it belongs to another program with the same service name.

If more jobs have missed the time than there are such runs, one job was dropped and not renamed. It is unknown which, so
they all catch up. A job that was replaced by an unrelated one still looks renamed, and its run is skipped with a log
message, because that is less harmful than a repeat.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from recipes._runtime.denied_requests import IfPermitted
from recipes._runtime.loggers import get_logger
from recipes.client.client import Client
from recipes.jobs.cron.active_runs import ENDED, SKIPPED
from recipes.jobs.cron.keys import LAST_RUN, RUNS
from recipes.jobs.cron.missed_runs import MISSED

logger = get_logger(__name__)

_returning: WeakKeyDictionary[Client, dict[tuple[str, str], tuple[str, int]]] = WeakKeyDictionary()
"""For each service and schedule, the latest time that seemed to be missed, and how many jobs missed it."""


@dataclass(frozen=True, slots=True)
class FormerRun:
    """A run that was made under another job name.

    Attributes:
        job: That name.
        record: The history record that stands for the run under the present name.
    """

    job: str
    record: str


class FormerNames:
    """Looks for runs of a service's jobs that this process does not declare, and that may be renamed jobs.

    Args:
        client: The client.
        prefix: What the default names of the service's jobs start with.
        declared: Returns the jobs that this process declares, and whether each has the same schedule as this one.
    """

    def __init__(self, client: Client, prefix: str, declared: Callable[[], Mapping[str, bool]]) -> None:
        self._client = client
        self._prefix = prefix
        self._declared = declared

    async def find_run(self, job: str, time: str, *, owner_suffix: str, must_succeed: bool) -> FormerRun | None:
        """Return the run that was made for a job's scheduled time under another name, if there is one.

        Args:
            owner_suffix: Identifies the job's schedule.
            must_succeed: Whether an unfinished or failed run counts as none, because the job would retry it.
        """
        with IfPermitted() as reads:
            latest = await self._client.range(LAST_RUN + self._prefix, prefix=True)
            have_run = [item.key.removeprefix(LAST_RUN) for item in latest if item.text == time]
            returning = self._count_returning(job, time, owner_suffix, have_run)
            runs = []
            for other in filter(self._is_former_name, have_run):
                owner, state = await self._read_run(other, time)
                counts = owner.endswith(owner_suffix) and (state == ENDED or not must_succeed)
                if counts and not await self._ran_beside(job, other):
                    runs.append(FormerRun(other, f"{owner} {state or ENDED}"))
        if reads.denial:
            logger.info("job %r: runs under other names are unknown: %s", job, reads.denial, extra={"cron_job": job})
            return None
        return runs[0] if len(runs) >= returning else None

    def _count_returning(self, job: str, time: str, owner_suffix: str, have_run: Collection[str]) -> int:
        """Return how many jobs with this schedule had missed the time, before this process caught up on any of them."""
        counts = _returning.setdefault(self._client, {})
        key = self._prefix, owner_suffix
        if key not in counts or counts[key][0] != time:
            alike = {name for name, is_alike in self._declared().items() if is_alike and name.startswith(self._prefix)}
            counts[key] = time, len({job} | alike.difference(have_run))
        return counts[key][1]

    def _is_former_name(self, job: str) -> bool:
        # The job's name must have no further dot after the prefix. For example, "shop.eu.report" belongs to the service
        # "shop.eu", and not to "shop".
        return job.removeprefix(self._prefix).isidentifier() and job not in self._declared()

    async def _ran_beside(self, job: str, other: str) -> bool:
        last = await self._client.get(LAST_RUN + job)
        if last is None:
            return False
        owner, _ = await self._read_run(job, last.text)
        other_owner, _ = await self._read_run(other, last.text)
        # The jobs ran side by side only if `other` has a run with a different owner. Two records with the same owner
        # describe a single run, which an earlier rollback recorded under both names.
        return other_owner not in ("", owner)

    async def _read_run(self, job: str, time: str) -> tuple[str, str]:
        """Return the owner and the state of a run. Both are empty if no run was started."""
        record = await self._client.get(f"{RUNS}{job}/{time}")
        # A record starts with its owner, which has two words, so the third word is the state.
        words = [] if record is None else record.value.decode(errors="replace").split(" ", 3)
        state = words[2] if len(words) > 2 else ""
        return ("", "") if state in (MISSED, SKIPPED) else (" ".join(words[:2]), state)
