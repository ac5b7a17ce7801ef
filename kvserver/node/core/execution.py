"""What a member carries out on its state: committed entries, and long work in slices.

:class:`EntryApplier` applies committed entries in order. Most are applied at one go, as many as one turn has time for.
An entry that changes very many keys takes many steps (``state_machine.LongEntry``). Meanwhile the entries behind it
wait, and so does all other long work: what one step has prepared must still be true at the next step.

:class:`JobQueue` holds the other long work: compactions, large reads, hashes, loading a received snapshot.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Generator, Iterable

from kvserver import errors, limits
from kvserver.errors import KvError
from kvserver.limits import APPLY_ENTRIES_AT_ONCE, APPLY_OPERATIONS_AT_ONCE
from kvserver.mvcc.requests import Answer
from kvserver.node.core.proposals import PendingProposals
from kvserver.node.core.state_machine import Job, LongEntry, StateMachine
from kvserver.node.core.transport import Done, Result
from kvserver.raft import Entry

log = logging.getLogger(__name__)


class EntryApplier:
    """Committed entries on their way into the state, and who gets their results."""

    def __init__(self, machine: StateMachine, proposals: PendingProposals) -> None:
        self._machine = machine
        self._proposals = proposals
        self._long: tuple[Entry, LongEntry] | None = None
        self.entries: list[Entry] = []
        """Committed and not applied yet."""

    @property
    def is_due(self) -> bool:
        """Whether :meth:`apply` has something to do."""
        return bool(self.entries) and self._long is None

    @property
    def has_steps(self) -> bool:
        """Whether an entry that takes many steps is under way: :meth:`step` has something to do."""
        return self._long is not None

    def apply(self, answers: list[tuple[Done, Result]]) -> Entry | None:
        """Apply as many entries as a turn has time for, up to one that takes many steps; return the last one applied.

        Hot: the loop runs once a client write (benchmark ``put``).

        Args:
            answers: gets the results, for those who wait.
        """
        due = self.entries
        self.entries = behind = due[APPLY_ENTRIES_AT_ONCE:]
        entries = iter(due[:APPLY_ENTRIES_AT_ONCE] if behind else due)
        machine = self._machine
        enough = machine.operations + APPLY_OPERATIONS_AT_ONCE
        proposals = self._proposals
        elsewhere = proposals.elsewhere
        pop = proposals.own.pop
        apply = machine.apply
        apply_unasked = machine.apply_unasked
        last = None
        for entry in entries:
            waiting = pop(entry.index, None)
            if waiting is None and elsewhere:
                waiting = proposals.find(entry)
            if waiting is None:
                result = apply_unasked(entry)
                done = None
            else:
                _, request, done, _ = waiting
                result = apply(entry, request)
            if isinstance(result, Job):
                result.done = done
                if isinstance(result, LongEntry):
                    self._long = entry, result
                    self.entries = [*entries, *behind]
                    break
            elif done is not None:
                answers.append((done, result))
            last = entry
            if machine.operations > enough:
                self.entries = [*entries, *behind]
                break
        return last

    def step(self) -> tuple[Entry, Done | None, Result] | None:
        """Do one step of the entry under way; after the last, return the entry, who waits for it, and the result."""
        assert self._long is not None
        entry, job = self._long
        try:
            next(job.steps)
        except StopIteration as end:
            result: Result = end.value
        except KvError as error:
            result = error.as_result()
        else:
            return None
        self._long = None
        return entry, job.done, result


class JobQueue:
    """Long work that does one bounded slice a call, so that nothing else waits for long.

    A few jobs take turns and the others wait: so a short job still overtakes a long one, and not every job holds what
    it has found so far.
    """

    def __init__(self) -> None:
        self._waiting: deque[Job] = deque()
        self._running: deque[Job] = deque()

    def __bool__(self) -> bool:
        return bool(self._waiting or self._running)

    @property
    def is_awaited(self) -> bool:
        """Whether somebody waits for the answer of a job."""
        return any(job.done is not None for job in (*self._running, *self._waiting))

    def extend(self, jobs: Iterable[Job]) -> None:
        """Take on jobs that change the state: if one fails, the member has to stop."""
        self._waiting.extend(jobs)

    def add_read(self, steps: Generator[None, None, Answer], done: Done) -> None:
        """Take on a read: if it fails, only ``done`` learns of it."""
        if len(self._waiting) >= limits.PENDING_JOBS_MAX:
            done(errors.TooManyRequestsError())
        else:
            self._waiting.append(Job(_isolated(steps), done))

    def work(self) -> bool:
        """Do one slice of the next job; return whether there is more to do."""
        running, waiting = self._running, self._waiting
        while waiting and len(running) < limits.JOBS_AT_ONCE:
            running.append(waiting.popleft())
        if running:
            self._advance(running.popleft())
        return bool(running or waiting)

    def _advance(self, job: Job) -> None:
        try:
            next(job.steps)
        except StopIteration as end:
            result: Result = end.value
        except KvError as error:
            result = error.as_result()
        else:
            self._running.append(job)
            return
        if job.done is not None:
            job.done(result)

    def fail(self, error: KvError) -> None:
        """End all jobs, and answer all who wait for one."""
        jobs = [*self._running, *self._waiting]
        self._running.clear()
        self._waiting.clear()
        for job in jobs:
            job.steps.close()
            if job.done is not None:
                job.done(error)


def _isolated(steps: Generator[None, None, Answer]) -> Generator[None, None, Answer]:
    """Turn any exception of a read into an error for its client: a read must not stop the member."""
    try:
        return (yield from steps)
    except KvError:
        raise
    except Exception:
        log.exception("a long read failed")
        raise KvError("kvserver: internal error, see the server's log") from None
