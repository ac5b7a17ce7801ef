"""What a program can do with a consumer group without joining it: read and retry its dead letters, and delete it."""

from __future__ import annotations

from datetime import timedelta

from recipes._core.deletion import delete_unless_in_use
from recipes._runtime.arguments import plain_name
from recipes.client.client import Client
from recipes.client.txn import Delete
from recipes.primitives.keys import MEMBERS
from recipes.pubsub.consumer_group.dead_letters import DeadLetter, DeadLetters
from recipes.pubsub.keys import TopicKeys


class _GroupAdmin:
    """The methods of :class:`GroupSubscriber` that need no membership.

    Attributes:
        group: The group's name.
    """

    def __init__(self, client: Client, keys: TopicKeys, group: str, keep: float | timedelta | None) -> None:
        if "@" in group:
            raise ValueError(f"group name {group!r}: must not contain @")
        self.group = plain_name("group", group)
        self._client = client
        self._keys = keys
        self._base = keys.group(group)
        self._letters = DeadLetters(client, keys, group, keep=keep)

    async def dead_letters(self, *, limit: int = 100, timeout: float | timedelta | None = None) -> list[DeadLetter]:
        """Return the group's dead letters, oldest first.

        Args:
            limit: The maximum number to return.
            timeout: Deadline in seconds.
        """
        return await self._letters.read(limit=limit, timeout=timeout)

    async def retry(self, *ids: str, timeout: float | timedelta | None = None) -> int:
        """Redeliver dead letters to the group, and reset their attempt counts.

        This does not require joining the group. The messages of one key arrive in the order in which they were
        published, but after any later ones that the group has handled meanwhile.

        Args:
            ids: The messages' ids. Defaults to all dead letters.
            timeout: Deadline of each request in seconds.

        Returns:
            The number of messages requeued.
        """
        return await self._letters.revive(ids, timeout)

    async def delete(self, *, force: bool = False, timeout: float | timedelta | None = None) -> int:
        """Atomically delete the group's offsets and dead letters. Return the number of keys removed.

        The topic's messages are kept. This does not require joining the group.

        Args:
            force: Delete even if members are running. They keep running, and restart from the oldest message.
            timeout: Deadline in seconds. Defaults to the client's timeout.

        Raises:
            InUseError: members are running; nothing was deleted.
        """
        partitions = self._keys.partitions(self.group)
        return await delete_unless_in_use(
            self._client,
            f"group {self.group!r} of topic {self._keys.name!r}",
            [Delete(prefix, prefix=True) for prefix in (self._base, partitions, *self._keys.dead_letters(self.group))],
            if_permitted=[self._keys.hook_queue(self.group)],
            in_use=[partitions + MEMBERS],
            force=force,
            timeout=timeout,
        )
