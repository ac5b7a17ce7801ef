"""What ``svc.register`` returns."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType

from recipes._runtime.arguments import as_tuple
from recipes._runtime.lifecycle import Done
from recipes.service.registration import Announcer


class RegistrationHandle:
    """Changes the record of the instance that ``svc.register`` has declared. It is the same in both kinds of service.

    ::

        registration = svc.register(port=8000, weight=0.1)
        ...
        registration.update(weight=1, metadata={"cache": "warm"})
    """

    def __init__(self, announcer: Announcer) -> None:
        self._announcer = announcer

    def update(
        self,
        *,
        metadata: Mapping[str, str] | None = None,
        tags: Iterable[str] | None = None,
        weight: float | None = None,
    ) -> Done:
        """Replace fields of the record. Omitted fields are unchanged.

        It works before and after the start, on any thread. It returns immediately and need not be awaited: the record
        is written in the background, and retried during an outage. The values also apply to each later registration
        of this process, such as after a lost lease or a failed check.

        The worker processes of one server share a record, which has the values of the worker that wrote it last. A new
        worker starts with the declared values, so make the same update in every worker. In a forked child, an update
        has no effect until that child starts the service itself.

        Args:
            metadata: All key-value labels. They replace the previous ones.
            tags: All tags.
            weight: The instance's share of the calls.
        """
        fields: dict[str, object] = {}
        if metadata is not None:
            fields["metadata"] = MappingProxyType(dict(metadata))
        if tags is not None:
            fields["tags"] = as_tuple(tags)
        if weight is not None:
            fields["weight"] = weight
        self._announcer.update(fields)
        return Done()
