"""Client-side load-balancing strategies and outlier ejection.

A strategy receives the instances that are up and may keep its own state. When to use which:

- :class:`RoundRobin`: calls of similar cost;
- :class:`WeightedRandom`: instances of different capacity;
- :class:`LeastOutstanding`: calls of widely varying cost; requires ``borrow()``;
- :class:`TwoChoices`: the same with many callers, which must not all rush to one idle instance;
- :class:`Rendezvous`: key affinity; most keys keep their instance when instances are added or removed;
- :class:`ZoneFirst`: prefers the local zone, using any of the above.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from hashlib import blake2b
from itertools import accumulate
from operator import attrgetter
from typing import Generic, Protocol, TypeVar

from recipes._base.arguments import duration, in_seconds, number, whole_number
from recipes._base.callables import call_inline, check_plain
from recipes._base.instance import Instance
from recipes.client.lease_clock import now
from recipes.discovery.call_failures import instance_failed

T = TypeVar("T")

_ID = attrgetter("id")


class Strategy(Protocol):
    """A load-balancing strategy: selects an instance for each call."""

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return one of ``instances``.

        Args:
            instances: The instances that are up, sorted by ID. Never empty.
            outstanding: In-flight calls per instance ID, as counted by ``borrow()``. A missing ID means zero.
            key: The routing key, for strategies with key affinity.
        """
        ...


class _Derived(Generic[T]):
    """Caches a value derived from the instances. A view passes the same tuple until it changes."""

    def __init__(self, derive: Callable[[Sequence[Instance]], T]) -> None:
        self._derive = derive
        self._last: tuple[Sequence[Instance], T] | None = None

    def of(self, instances: Sequence[Instance]) -> T:
        last = self._last
        if last is None or last[0] is not instances or not isinstance(instances, tuple):
            last = self._last = (instances, self._derive(instances))
        return last[1]


class RoundRobin:
    """Round-robin load balancing. When the instances change, it continues after the last selected ID."""

    def __init__(self) -> None:
        self._last = ""

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return the next instance."""
        chosen = instances[bisect_right(instances, self._last, key=_ID) % len(instances)]
        self._last = chosen.id
        return chosen


class WeightedRandom:
    """Random load balancing in proportion to instance weights.

    Args:
        rng: The random number generator.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng if rng is not None else random.Random()
        self._weights = _Derived(_cumulative_weights)

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return a random instance."""
        return self._rng.choices(instances, cum_weights=self._weights.of(instances))[0]


class LeastOutstanding:
    """Selects the instance with the fewest in-flight calls relative to its weight. Requires ``borrow()``.

    Ties are broken randomly.

    Args:
        rng: The random number generator.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng if rng is not None else random.Random()

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return the least busy instance."""
        loads = [_load(instance, outstanding) for instance in instances]
        least = min(loads)
        return self._rng.choice([instance for instance, load in zip(instances, loads, strict=True) if load == least])


class TwoChoices:
    """Selects the less busy of two random instances (Mitzenmacher, Power of Two Choices, 2001). Requires ``borrow()``.

    Args:
        rng: The random number generator.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng if rng is not None else random.Random()

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return the less busy of two random instances."""
        if len(instances) == 1:
            return instances[0]
        one, other = self._rng.sample(instances, 2)
        return one if _load(one, outstanding) <= _load(other, outstanding) else other


class Rendezvous:
    """Weighted rendezvous hashing (Thaler 1998): the same ``key`` always maps to the same instance.

    Removing an instance moves only its own keys. A new instance takes its share from all others. Every process computes
    the same mapping.

    >>> three = [Instance("cache", name, f"{name}:1") for name in "abc"]
    >>> chosen = [Rendezvous().pick(three, {}, key=f"user-{number}").id for number in range(8)]
    >>> two = [three[0], three[2]]
    >>> without_b = [Rendezvous().pick(two, {}, key=f"user-{number}").id for number in range(8)]
    >>> all(new == old for new, old in zip(without_b, chosen) if old != "b")
    True
    """

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return the instance that ``key`` maps to.

        Raises:
            ValueError: ``key`` is None.
        """
        if key is None:
            raise ValueError('Rendezvous requires a key: use pick(key="...") or borrow(key="...")')
        return max(instances, key=lambda instance: (_score(instance, key), instance.id))


class ZoneFirst:
    """Zone-aware load balancing: prefers the caller's zone and falls back to all instances.

    Args:
        zone: The caller's zone.
        strategy: Selects among the candidates. Defaults to :class:`RoundRobin`.
        field: The metadata key that holds an instance's zone.
        least: Minimum number of instances in the caller's zone. With fewer, calls go to all zones so that the remaining
            instances are not overloaded.
    """

    def __init__(self, zone: str, strategy: Strategy | None = None, *, field: str = "zone", least: int = 1) -> None:
        self._zone = zone
        self._strategy = strategy if strategy is not None else RoundRobin()
        self._field = field
        self._least = whole_number("least", least)
        self._near = _Derived(self._in_zone)

    def _in_zone(self, instances: Sequence[Instance]) -> tuple[Instance, ...]:
        return tuple(instance for instance in instances if instance.metadata.get(self._field) == self._zone)

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return an instance in the caller's zone if it has enough, otherwise one from any zone."""
        near = self._near.of(instances)
        return self._strategy.pick(near if len(near) >= self._least else instances, outstanding, key)


_ERRORS: tuple[type[BaseException], ...] = (OSError, TimeoutError)


@dataclass(frozen=True, slots=True)
class Ejection:
    """Outlier ejection policy: temporarily stop selecting an instance whose calls fail.

    Attributes:
        failures: Consecutive failures that trigger an ejection.
        seconds: Duration of the first ejection. It doubles with each further ejection until a call succeeds.
        seconds_max: Maximum duration of an ejection.
        share_max: Maximum fraction of instances ejected at a time. If all fail, the cause lies elsewhere, and ejecting
            more would overload the rest.
        errors: Exception types that count as failures when raised in a ``borrow()`` block. The default also covers
            connection errors, truncated responses and 5xx statuses from httpx, aiohttp, grpcio, requests and urllib.
        is_failure: A predicate on the exception. Overrides ``errors``.
    """

    failures: int = 5
    seconds: float | timedelta = 30.0
    seconds_max: float | timedelta = 300.0
    share_max: float = 0.5
    errors: tuple[type[BaseException], ...] = _ERRORS
    is_failure: Callable[[BaseException], bool] | None = None

    def __post_init__(self) -> None:
        whole_number("failures", self.failures)
        object.__setattr__(self, "seconds", duration("seconds", self.seconds))
        object.__setattr__(self, "seconds_max", duration("seconds_max", self.seconds_max))
        if self.is_failure is not None:
            check_plain("is_failure", self.is_failure)
        number("share_max", self.share_max, most=1.0, zero=True)

    def counts(self, error: BaseException) -> bool:
        """Return whether an exception counts as a failure of the instance that was called.

        >>> Ejection().counts(ConnectionResetError())
        True
        >>> Ejection(errors=(KeyError,)).counts(ConnectionResetError())
        False
        """
        if self.is_failure is not None:
            return call_inline(self.is_failure, error)
        if self.errors == _ERRORS:
            return instance_failed(error)
        return isinstance(error, self.errors)


class Outliers:
    """Counts failures per instance ID and tracks which instances are ejected.

    Args:
        ejection: The ejection policy.
        clock: Returns the time in seconds.
    """

    def __init__(self, ejection: Ejection, clock: Callable[[], float] = now) -> None:
        self._ejection = ejection
        self._clock = clock
        self._failures: dict[str, int] = {}
        self._times: dict[str, int] = {}
        self._until: dict[str, float] = {}
        self._kept = _Derived(self._without_ejected)
        self._valid_until = -math.inf  # when the ejected set next changes

    def report(self, instance_id: str, *, failed: bool) -> bool:
        """Record the outcome of a call. Return whether it ejected the instance."""
        if not failed:
            self._failures.pop(instance_id, None)
            self._times.pop(instance_id, None)
            return False
        count = self._failures.get(instance_id, 0) + 1
        self._failures[instance_id] = count
        if count < self._ejection.failures or self._until.get(instance_id, 0.0) > self._clock():
            return False
        times = self._times[instance_id] = self._times.get(instance_id, 0) + 1
        seconds = min(
            in_seconds(self._ejection.seconds) * 2.0 ** min(times - 1, 60), in_seconds(self._ejection.seconds_max)
        )
        self._until[instance_id] = self._clock() + seconds
        self._valid_until = -math.inf
        self._failures[instance_id] = self._ejection.failures - 1  # on probation: one more failure ejects it
        return True

    def keep(self, instances: Sequence[Instance]) -> Sequence[Instance]:
        """Return the instances that are not ejected, preserving their order."""
        if not self._until:
            return instances
        time = self._clock()
        if time >= self._valid_until:
            self._until = {name: until for name, until in self._until.items() if until > time}
            self._valid_until = min(self._until.values(), default=math.inf)
            self._kept = _Derived(self._without_ejected)
        return self._kept.of(instances)

    def _without_ejected(self, instances: Sequence[Instance]) -> Sequence[Instance]:
        out = sorted((until, name) for name, until in self._until.items())
        present = {instance.id for instance in instances}
        ejected = [name for _, name in out if name in present]
        # Over the limit, keep the ejections that expire last and readmit the other instances.
        allowed = math.floor(len(instances) * self._ejection.share_max)
        excluded = set(ejected[len(ejected) - min(len(ejected), allowed) :])
        kept = [instance for instance in instances if instance.id not in excluded]
        return tuple(kept) if isinstance(instances, tuple) else kept

    def forget(self, instance_id: str) -> None:
        """Drop the state of a removed instance, so that a new one with the same ID starts clean."""
        self._failures.pop(instance_id, None)
        self._times.pop(instance_id, None)
        self._until.pop(instance_id, None)
        self._valid_until = -math.inf


def _cumulative_weights(instances: Sequence[Instance]) -> list[float]:
    return list(accumulate(instance.weight for instance in instances))


def _load(instance: Instance, outstanding: Mapping[str, int]) -> float:
    return (outstanding.get(instance.id, 0) + 1) / instance.weight


def _score(instance: Instance, key: str) -> float:
    """Return the weighted rendezvous hash score of an instance for a key."""
    digest = blake2b(f"{instance.id}\0{key}".encode("utf-8", "surrogateescape"), digest_size=8).digest()
    fraction = ((int.from_bytes(digest, "big") >> 12) + 0.5) / 2.0**52  # strictly in (0, 1), even after rounding
    return -instance.weight / math.log(fraction)
