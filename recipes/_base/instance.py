"""One instance of a service, as programs see it; how an instance is stored is :mod:`recipes.formats`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType

from recipes._base.arguments import number


class Status(StrEnum):
    """Whether an instance wants calls."""

    UP = "up"
    DRAINING = "draining"
    """The instance finishes the calls it has and wants no new ones."""
    DOWN = "down"

    @classmethod
    def _missing_(cls, value: object) -> Status:
        raise ValueError(f"status={value!r}: give one of {', '.join(cls)}")

    def at_most(self, other: Status) -> Status:
        """Return the one of two that wants fewer calls.

        >>> str(Status.UP.at_most(Status.DRAINING)), str(Status.DOWN.at_most(Status.DRAINING))
        ('draining', 'down')
        """
        order = list(Status)
        return max(self, other, key=order.index)


@dataclass(frozen=True, slots=True)
class Instance:
    """One instance of a service.

    Attributes:
        service: The service's name.
        id: The instance's id, unique within the service.
        address: Where it is, for example ``10.0.0.5:8443``.
        metadata: Texts about it.
        weight: Its share of calls, relative to the others; above 0. To get no calls use ``status``.
        tags: Words to choose it by.
        version: The version of its software.
        status: Whether it wants calls.
        wish: The status that somebody asked for from outside, in the console; None when nobody did. The instance takes
            it over, unless its program wants fewer calls still.
    """

    service: str
    id: str
    address: str
    metadata: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    weight: float = 1.0
    tags: tuple[str, ...] = ()
    version: str = ""
    status: Status = Status.UP
    wish: Status | None = None

    def __post_init__(self) -> None:
        for name, text in (("service", self.service), ("instance_id", self.id), ("address", self.address)):
            if not isinstance(text, str):
                raise TypeError(f"{name}={text!r}: give text")
        for name, text in self.metadata.items():
            if not isinstance(name, str) or not isinstance(text, str):
                raise TypeError(f"metadata has {name!r}: {text!r}: give text for both")
        if not self.address:
            raise ValueError("address is empty: give where the instance can be reached, for example '10.0.0.5:8443'")
        number("weight", self.weight)

    def __hash__(self) -> int:
        return hash((self.service, self.id))

    def __str__(self) -> str:
        return f"{self.service}/{self.id}"
