"""A service's topic whose limits are not declared."""

from __future__ import annotations

from recipes.client.client import Client
from recipes.pubsub.handled_messages import HandledLimit
from recipes.pubsub.topic import Topic


class DefaultTopic(Topic):
    """A topic with the default limits, whose publishers also trim :mod:`~recipes.pubsub.handled_messages`."""

    def __init__(self, client: Client, name: str) -> None:
        super().__init__(client, name)
        self._retention.handled_limit = HandledLimit(client)
