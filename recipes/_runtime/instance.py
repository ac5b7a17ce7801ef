"""The service instance type. See :mod:`recipes.formats` for how it is stored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType

from recipes._runtime.arguments import number


class Status(StrEnum):
    """The serving status of an instance. Only ``up`` instances receive new calls."""

    UP = "up"
    DRAINING = "draining"
    """The instance finishes in-flight calls but accepts no new ones."""
    DOWN = "down"

    @classmethod
    def _missing_(cls, value: object) -> Status:
        raise ValueError(f"status={value!r}: must be one of {', '.join(cls)}")

    def at_most(self, other: Status) -> Status:
        """Return the more restrictive of two statuses.

        >>> str(Status.UP.at_most(Status.DRAINING)), str(Status.DOWN.at_most(Status.DRAINING))
        ('draining', 'down')
        """
        order = list(Status)
        return max(self, other, key=order.index)


@dataclass(frozen=True, slots=True)
class Instance:
    """One instance of a service.

    Attributes:
        service: The service name.
        id: The instance ID, unique within the service.
        address: The network address, for example ``10.0.0.5:8443``.
        metadata: Key-value labels.
        weight: Relative load-balancing weight; must be positive. Use ``status`` to stop receiving calls.
        tags: Tags that clients can filter by.
        version: The software version.
        status: ``up``, ``draining`` or ``down``.
        wish: The status requested by an operator, in the console or with ``kvctl services drain``, or None. The
            instance adopts it unless its own status is more restrictive.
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
                raise TypeError(f"{name}={text!r}: must be a string")
        for name, text in self.metadata.items():
            if not isinstance(name, str) or not isinstance(text, str):
                raise TypeError(f"metadata has {name!r}: {text!r}: keys and values must be strings")
        if not self.address:
            raise ValueError("address is empty: pass the instance's network address, for example '10.0.0.5:8443'")
        number("weight", self.weight)

    def __hash__(self) -> int:
        return hash((self.service, self.id))

    def __str__(self) -> str:
        return f"{self.service}/{self.id}"
