"""Chooses one version of each layer, so that the merged configuration is valid.

Each layer offers its versions from the most to the least wanted: the canary version, the active one, and then earlier
ones. What it offers does not depend on the other layers. The choice is the valid combination with the best rank:

1. As few layers as possible skip a version. A rejected base therefore does not hold back a kill switch in the service's
   own document, nor the reverse.
2. The oldest skipped version is as recent as possible, then the second oldest, and so on. Of two changes that conflict,
   a starting process thus rejects the later one, as the running processes did.

Skipping one more version always makes the rank worse. A best-first search therefore finds the same combination as a
brute-force search, and reads a layer's history only as far as it needs to.

After 500 invalid combinations, the search steps back in one document at a time, and may miss the best combination. A
starting process can also choose differently from a running one if several rejected changes have accumulated, or if a
deleted base would make a rejected document valid. Both processes report ``config_rejected`` until you repair the
documents.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Generic, NamedTuple, TypeAlias

from recipes._runtime.event_loops.background import call_user_code
from recipes.config.model.binding import Model
from recipes.config.reading.loader import Candidate, Invalid, LoadedConfig, Loader
from recipes.errors import ConfigInvalidError

COMBINATIONS_MAX = 500
"""How many combinations are tried by rank. Their number grows exponentially with the number of invalid layers."""

Combination: TypeAlias = tuple[int, ...]
"""How many of its versions each layer skips."""

_Rank: TypeAlias = tuple[int, list[float]]


class Rejection(NamedTuple):
    """A canary version or an active version that is not used, and why."""

    candidate: Candidate
    error: ConfigInvalidError


class Choice(NamedTuple):
    """The version of one layer to use, and the versions that it stands in for."""

    candidate: Candidate
    rejections: list[Rejection]


class Selection(Generic[Model]):
    """One search for a valid configuration.

    Args:
        loader: Loads a combination of versions.
        applied: The configuration in use, if there is one.
        offers: The versions of each layer, of which there is at least one.
        validate: Calls a load that may block, as ``validate(loader.load, raws)``.

    Attributes:
        choices: The outcome for each layer, once a valid combination is found.
    """

    def __init__(
        self,
        loader: Loader[Model],
        applied: LoadedConfig[Model] | None,
        offers: Sequence[AsyncGenerator[Candidate, None]],
        validate: Callable[..., Awaitable[LoadedConfig[Model] | Invalid]] = call_user_code,
    ) -> None:
        self._validate = validate
        self._loader = loader
        self._applied = applied
        self._offers = offers
        self._layers = range(len(offers))
        # These are the versions of each layer that have been read from its offer so far.
        self._versions: list[list[Candidate]] = [[] for _ in offers]
        self._results: dict[Combination, LoadedConfig[Model] | Invalid] = {}
        self.choices: list[Choice] = []

    async def run(self) -> LoadedConfig[Model] | Invalid:
        """Return the configuration, or the error of the most wanted versions if no combination is valid."""
        newest = (0,) * len(self._offers)
        try:
            chosen = await self._search(newest)
        finally:
            for offer in self._offers:
                await offer.aclose()
        if chosen is None:
            return await self._result(newest)
        self.choices = [await self._choice(chosen, layer) for layer in self._layers]
        return self._results[chosen]

    async def _search(self, newest: Combination) -> Combination | None:
        """Return the valid combination with the best rank, or None."""
        queue: list[tuple[_Rank, Combination]] = [((0, []), newest)]
        while queue:
            _, combination = heapq.heappop(queue)
            if combination in self._results or not await self._is_offered(combination):
                continue
            result = await self._result(combination)
            if not isinstance(result, Invalid):
                return combination
            if len(self._results) >= COMBINATIONS_MAX:
                return await self._search_greedily(newest)
            for layer in self._layers:
                if layer == result.layer or result.depends_on_others:
                    following = _with(combination, layer, combination[layer] + 1)
                    heapq.heappush(queue, (self._rank(following), following))
            # Yield between attempts, because validators may run on the event loop, which also has to renew leases.
            await asyncio.sleep(0)
        return None

    def _rank(self, combination: Combination) -> _Rank:
        """Return the sort key of a combination. The smallest is the best."""
        ages = [self._age(layer, position) for layer in self._layers for position in range(combination[layer])]
        return sum(map(bool, combination)), sorted(ages, reverse=True)

    def _age(self, layer: int, position: int) -> float:
        """Return a number that is greater for older versions.

        The time of a deletion is unknown. That of a base counts as the latest change, because other documents may still
        need the base. That of the own document counts as the earliest.
        """
        version = self._versions[layer][position].version
        is_deleted_base = not version and layer != self._layers[-1]
        return -math.inf if is_deleted_base else -version

    async def _search_greedily(self, combination: Combination) -> Combination | None:
        """Step back in the layer at fault, or else in the last changed one, until the result is valid."""
        while isinstance(result := await self._result(combination), Invalid):
            suspects = sorted((one != result.layer, self._age(one, combination[one]), one) for one in self._layers)
            for *_, layer in suspects:
                if await self._is_offered(following := _with(combination, layer, combination[layer] + 1)):
                    combination = following
                    break
            else:
                return None
        while (better := await self._improved(combination)) is not None:
            combination = better
        return combination

    async def _improved(self, combination: Combination) -> Combination | None:
        """Return a valid combination in which one layer skips fewer versions, or None."""
        for layer in reversed(self._layers):
            for position in range(combination[layer]):
                if not isinstance(await self._result(better := _with(combination, layer, position)), Invalid):
                    return better
        return None

    async def _choice(self, chosen: Combination, layer: int) -> Choice:
        """Return a layer's outcome. A rejected version gets the error that it causes beside the other chosen ones."""
        *skipped, used = self._versions[layer][: chosen[layer] + 1]
        rejections = []
        for position, candidate in enumerate(skipped):
            if not candidate.is_fallback:
                result = await self._result(_with(chosen, layer, position))
                assert isinstance(result, Invalid), "a valid version would have been chosen"
                rejections.append(Rejection(candidate, result.error))
        return Choice(used, rejections)

    async def _is_offered(self, combination: Combination) -> bool:
        """Read the versions that a combination needs, and return whether they exist."""
        for offer, versions, position in zip(self._offers, self._versions, combination, strict=True):
            if position == len(versions):
                if (candidate := await anext(offer, None)) is None:
                    return False
                versions.append(candidate)
        return True

    async def _result(self, combination: Combination) -> LoadedConfig[Model] | Invalid:
        if combination not in self._results:
            candidates = [self._versions[layer][position] for layer, position in enumerate(combination)]
            self._results[combination] = await self._load(candidates)
        return self._results[combination]

    async def _load(self, candidates: Sequence[Candidate]) -> LoadedConfig[Model] | Invalid:
        for layer, candidate in enumerate(candidates):
            if candidate.defect is not None:
                return Invalid(candidate.defect, layer, depends_on_others=False)
        raws = tuple(candidate.raw for candidate in candidates)
        if self._applied is not None and raws == self._applied.raws:
            return self._applied
        loader = self._loader
        result = await self._validate(loader.load, raws) if loader.may_block(raws) else loader.load(raws)
        if isinstance(result, Invalid):
            return result
        for layer, candidate in enumerate(candidates):
            is_strict = candidate.is_repeated or not candidate.is_fallback
            if is_strict and (reason := "; ".join(result.new_ambiguities(layer, self._applied))):
                message = f"{self._loader.binding.key} is ambiguous: {reason}"
                return Invalid(ConfigInvalidError(message, reason=reason), layer, depends_on_others=False)
        return result


def _with(combination: Combination, layer: int, position: int) -> Combination:
    return (*combination[:layer], position, *combination[layer + 1 :])
