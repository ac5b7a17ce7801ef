"""Which workers run a handler, and if none does, whether its pool is down or the code no longer has it. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from typing import NamedTuple

from recipes.jobs.queue.keys import HOOK_QUEUE
from recipes.pubsub.keys import TopicKeys
from recipes.service.keys import handler_list_key, service_in, split_process_key
from recipes.service.monitoring.problem_record import ProcessProblem, decode_problems
from recipes.service.worker_info import HandlerInfo, WorkerInfo, decode_declared, decode_workers


class Serving(NamedTuple):
    """A worker of a queue.

    Attributes:
        limit: How many jobs of the queue it runs concurrently.
        process_limit: Its limit for all handlers together, if it has one.
        queues: All queues that it serves.
    """

    limit: int | None
    process_limit: int | None
    queues: frozenset[str]


class Absence(NamedTuple):
    """Why no worker runs a handler, as far as that is known.

    Attributes:
        service: The handler's service, or "".
        pool: Its pool, or "".
        is_removed: Whether the service has workers, and none of them declares it: it was renamed or removed.
    """

    service: str = ""
    pool: str = ""
    is_removed: bool = False


class Roster:
    """The workers of one namespace. Most callers never ask, so the values are decoded at the first question.

    Args:
        records: The keys and values of the worker records and problem records, which share a prefix.
        handler_lists: The lists of handlers by key. A list outlives its workers until the next deploy.
    """

    def __init__(
        self, records: Iterable[tuple[str, str | bytes]] = (), handler_lists: Mapping[str, str | bytes] | None = None
    ) -> None:
        self._records = list(records)
        self._lists = handler_lists or {}

    @cached_property
    def workers(self) -> list[WorkerInfo]:
        """The live workers."""
        return decode_workers(self._records, self._lists)

    @cached_property
    def problems(self) -> list[ProcessProblem]:
        """The problems in the records, including those of processes that are not workers."""
        return decode_problems(self._records)

    def serving(self, queue: str) -> list[Serving]:
        """Return the workers that take jobs from the queue of a task or of a dead-letter hook."""
        return self._serving.get(queue, [])

    def absence(self, kind: str, name: str) -> Absence:
        """Explain why a ``"task"`` or a ``"cron"`` job has no worker."""
        in_use = self._lists_in_use
        owner = Absence()
        for key, (handlers, _) in self._declared.items():
            for handler in handlers:
                if (handler.kind, handler.name) == (kind, name):
                    owner = Absence(service_in(key), handler.pool)
                    if key in in_use:
                        return owner
        # If no worker lists the handler, guess its service from its name, which is SERVICE.FUNCTION by default.
        named = [service for service in map(service_in, self._lists) if name.startswith(f"{service}.")]
        service = owner.service or max(named, key=len, default="")
        are_complete = [self._declared[key][1] for key in in_use if service_in(key) == service]
        return Absence(service, owner.pool, is_removed=bool(are_complete) and all(are_complete))

    def service_of_group(self, topic: str, group: str) -> str:
        """Return the service that declares a consumer group, or "" if none is known."""
        for key, (handlers, _) in self._declared.items():
            if any((handler.name, handler.group) == (topic, group) for handler in handlers):
                return service_in(key)
        return ""

    @cached_property
    def _declared(self) -> dict[str, tuple[tuple[HandlerInfo, ...], bool]]:
        return {key: decode_declared(key, value) for key, value in self._lists.items()}

    @cached_property
    def _lists_in_use(self) -> set[str]:
        parts = (split_process_key(key) for key, _ in self._records if key.count("/") == 3)
        return {handler_list_key(service, digest) for service, digest, _ in parts} & self._lists.keys()

    @cached_property
    def _serving(self) -> dict[str, list[Serving]]:
        # Group the workers by the identity of their list of handlers. Many workers share a few lists, and hashing a
        # list is slow.
        alike: defaultdict[tuple[int, int | None], list[WorkerInfo]] = defaultdict(list)
        for worker in self.workers:
            if worker.state == "running":
                alike[id(worker.handlers), worker.concurrency].append(worker)
        serving: defaultdict[str, list[Serving]] = defaultdict(list)
        for workers in alike.values():
            limits = dict(_queues_of(workers[0].handlers))
            queues = frozenset(limits)
            for queue, limit in limits.items():
                serving[queue] += [Serving(limit, workers[0].concurrency, queues)] * len(workers)
        return serving


def _queues_of(handlers: Iterable[HandlerInfo]) -> Iterator[tuple[str, int | None]]:
    for handler in handlers:
        if handler.kind == "task":
            yield handler.name, handler.concurrency
            yield HOOK_QUEUE + handler.name, handler.concurrency
        elif handler.group is not None:
            yield HOOK_QUEUE + TopicKeys(handler.name).partitioner(handler.group), handler.concurrency
