"""Choosing one instance of many, and leaving out for a while those that fail.

A strategy sees the instances that want calls, and remembers what it needs. Which strategy for what:

- :class:`RoundRobin`: calls that cost the same;
- :class:`WeightedRandom`: instances of different size;
- :class:`LeastOutstanding`: calls that cost very different; needs ``borrow()``;
- :class:`TwoChoices`: the same for many callers, who must not all run to the one idle instance;
- :class:`Rendezvous`: calls for one key go to one instance, and most of them stay there when instances come and go;
- :class:`ZoneFirst`: near instances first, by any of the above.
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
from recipes._base.callables import ask, check_plain
from recipes._base.instance import Instance
from recipes.client.lease_clock import now
from recipes.discovery.call_failures import instance_failed

T = TypeVar("T")

_ID = attrgetter("id")


class Strategy(Protocol):
    """Chooses an instance for a call."""

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return one of ``instances``, which is not empty and ordered by id.

        Args:
            instances: Those that want calls.
            outstanding: Calls under way by instance id, as counted by ``borrow()``; missing means none.
            key: What the call is about, for strategies that send the same to the same.
        """
        ...


class _Derived(Generic[T]):
    """Remembers what a function made of the instances: a view hands over the same tuple until it changes."""

    def __init__(self, derive: Callable[[Sequence[Instance]], T]) -> None:
        self._derive = derive
        self._last: tuple[Sequence[Instance], T] | None = None

    def of(self, instances: Sequence[Instance]) -> T:
        last = self._last
        if last is None or last[0] is not instances or not isinstance(instances, tuple):
            last = self._last = (instances, self._derive(instances))
        return last[1]


class RoundRobin:
    """Each in turn; goes on after the last chosen id when instances come and go."""

    def __init__(self) -> None:
        self._last = ""

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return the next instance."""
        chosen = instances[bisect_right(instances, self._last, key=_ID) % len(instances)]
        self._last = chosen.id
        return chosen


class WeightedRandom:
    """By chance, in proportion to the weights.

    Args:
        rng: The source of chance.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng if rng is not None else random.Random()
        self._weights = _Derived(_cumulative_weights)

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return an instance by chance."""
        return self._rng.choices(instances, cum_weights=self._weights.of(instances))[0]


class LeastOutstanding:
    """The one with the fewest calls under way for its weight, drawn by chance among equals. Needs ``borrow()``.

    Args:
        rng: The source of chance.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng if rng is not None else random.Random()

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return the least busy instance."""
        loads = [_load(instance, outstanding) for instance in instances]
        least = min(loads)
        return self._rng.choice([instance for instance, load in zip(instances, loads, strict=True) if load == least])


class TwoChoices:
    """The less busy one of two drawn by chance (Mitzenmacher, The Power of Two Choices, 2001). Needs ``borrow()``.

    Args:
        rng: The source of chance.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._rng = rng if rng is not None else random.Random()

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return the less busy one of two."""
        if len(instances) == 1:
            return instances[0]
        one, other = self._rng.sample(instances, 2)
        return one if _load(one, outstanding) <= _load(other, outstanding) else other


class Rendezvous:
    """The same instance for the same ``key``, in proportion to the weights (highest random weight, Thaler 1998).

    When an instance goes, only its keys move; when one comes, it takes its share from all. Every process chooses the
    same.

    >>> three = [Instance("cache", name, f"{name}:1") for name in "abc"]
    >>> chosen = [Rendezvous().pick(three, {}, key=f"user-{number}").id for number in range(8)]
    >>> two = [three[0], three[2]]
    >>> without_b = [Rendezvous().pick(two, {}, key=f"user-{number}").id for number in range(8)]
    >>> all(new == old for new, old in zip(without_b, chosen) if old != "b")
    True
    """

    def pick(self, instances: Sequence[Instance], outstanding: Mapping[str, int], key: str | None = None) -> Instance:
        """Return the key's instance.

        Raises:
            ValueError: no key was given.
        """
        if key is None:
            raise ValueError('Rendezvous chooses by key: pick(key="...") or borrow(key="...")')
        return max(instances, key=lambda instance: (_score(instance, key), instance.id))


class ZoneFirst:
    """Instances of the caller's zone while there are enough, else any.

    Args:
        zone: The caller's zone.
        strategy: How to choose among them; :class:`RoundRobin` by default.
        field: The field of the metadata that names an instance's zone.
        least: How many instances the caller's zone must have. With fewer, calls go to all zones, so that the last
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
        """Return a near instance if there are enough."""
        near = self._near.of(instances)
        return self._strategy.pick(near if len(near) >= self._least else instances, outstanding, key)


_ERRORS: tuple[type[BaseException], ...] = (OSError, TimeoutError)


@dataclass(frozen=True, slots=True)
class Ejection:
    """When an instance is left out because calls to it fail.

    Attributes:
        failures: So many failures in a row.
        seconds: For so long, the first time; twice as long the next time and so on, until a call succeeds.
        seconds_max: But never longer.
        share_max: At most this share of the instances is left out at a time. When all fail, the fault is elsewhere, and
            those that are left would drown.
        errors: Exceptions that count as failures when they leave the body of ``borrow()``. By default also those of
            httpx, aiohttp, grpcio, requests and urllib that blame the instance: no answer, half of one, or a status of
            5xx.
        is_failure: Whether an exception counts, instead of ``errors``: a function that takes the exception.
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
            return ask(self.is_failure, error)
        if self.errors == _ERRORS:
            return instance_failed(error)
        return isinstance(error, self.errors)


class Outliers:
    """Counts failures by instance id, and says who is left out now.

    Args:
        ejection: The rule.
        clock: Returns the time in seconds.
    """

    def __init__(self, ejection: Ejection, clock: Callable[[], float] = now) -> None:
        self._ejection = ejection
        self._clock = clock
        self._failures: dict[str, int] = {}
        self._times: dict[str, int] = {}
        self._until: dict[str, float] = {}
        self._kept = _Derived(self._without_ejected)
        self._valid_until = -math.inf  # till when the same are left out

    def report(self, instance_id: str, *, failed: bool) -> bool:
        """Note how a call went; return whether that leaves the instance out."""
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
        self._failures[instance_id] = self._ejection.failures - 1  # back on trial: one more failure is enough
        return True

    def keep(self, instances: Sequence[Instance]) -> Sequence[Instance]:
        """Return the instances that are not left out now, their order kept."""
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
        # The longest out stay out; the others are asked again when too many are.
        allowed = math.floor(len(instances) * self._ejection.share_max)
        left_out = set(ejected[len(ejected) - min(len(ejected), allowed) :])
        kept = [instance for instance in instances if instance.id not in left_out]
        return tuple(kept) if isinstance(instances, tuple) else kept

    def forget(self, instance_id: str) -> None:
        """Forget an instance that is gone: whoever takes its id begins anew."""
        self._failures.pop(instance_id, None)
        self._times.pop(instance_id, None)
        self._until.pop(instance_id, None)
        self._valid_until = -math.inf


def _cumulative_weights(instances: Sequence[Instance]) -> list[float]:
    return list(accumulate(instance.weight for instance in instances))


def _load(instance: Instance, outstanding: Mapping[str, int]) -> float:
    return (outstanding.get(instance.id, 0) + 1) / instance.weight


def _score(instance: Instance, key: str) -> float:
    """Return a number whose maximum falls on each instance in proportion to its weight, differently for each key."""
    digest = blake2b(f"{instance.id}\0{key}".encode("utf-8", "surrogateescape"), digest_size=8).digest()
    fraction = ((int.from_bytes(digest, "big") >> 12) + 0.5) / 2.0**52  # above 0 and below 1 also when rounded
    return -instance.weight / math.log(fraction)
