"""A service's topic whose limits it does not declare."""

from __future__ import annotations

from recipes.pubsub.retention import Retention
from recipes.pubsub.retention_policy import RetentionPolicy
from recipes.pubsub.topic import Topic


class DefaultTopic(Topic):
    """A topic with the default limits. Its publishers delete most of the messages that every group has handled."""

    def _create_retention(self, policy: RetentionPolicy) -> Retention:
        return Retention(self._client, self._keys, policy, trims_handled=True)

    def __del__(self) -> None:
        # Stop the background checks when the service evicts this publisher from its cache. `_retention` is missing if
        # the constructor failed.
        if hasattr(self, "_retention"):
            self._retention.close()
