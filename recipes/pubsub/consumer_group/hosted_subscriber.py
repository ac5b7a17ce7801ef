"""A consumer group member that runs on a service's session and dispatcher."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

from recipes._core.host import Host
from recipes.client.client import Client
from recipes.pubsub.consumer_group.dead_letters import DeadLetter
from recipes.pubsub.consumer_group.group_subscriber import Delivery, GroupSubscriber
from recipes.pubsub.keys import TopicKeys


class HostedSubscriber(GroupSubscriber):
    """A member whose keys are on its host's lease, and whose handlers take the host's slots.

    Args:
        options: As for ``Topic.consume``.
    """

    def __init__(self, host: Host, client: Client, keys: TopicKeys, group: str, **options: Any) -> None:
        self._host = host
        super().__init__(client, keys, group, **options)

    async def run_deliveries(
        self,
        handler: Callable[[Delivery], Awaitable[None]],
        *,
        concurrency: int,
        drain: float,
        on_dead_letter: Callable[[DeadLetter], object] | None = None,
        hook_timeout: float | timedelta | None = None,
    ) -> None:
        """Do what :meth:`run` does, with a handler that takes the delivery."""
        await self._run_deliveries(handler, concurrency, drain, self._hook(on_dead_letter, hook_timeout))
