"""What the runtime and the test harness know about a subscription, beyond what they know about every handler."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

from recipes._base.loggers import get_logger
from recipes.errors import ClientError
from recipes.pubsub.consumer_group._subscription_options import SubscriptionOptions
from recipes.service.handlers.declaration_record import Declaration
from recipes.service.topics._kinds import KindHandler

logger = get_logger("recipes.service.topics.subscription")

START_SECONDS = 2.0
"""How long a start waits for the groups with ``replay=False``. During an outage, they are created when it ends."""


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Subscription(Declaration):
    """A member of a consumer group. With ``match=`` it has several handlers, and the last one's record stands for all.

    Attributes:
        options: The decorator's arguments.
        create_group: Creates the group, unless it exists.
        kind_handler: This record's own handler, if it has ``match=``.
        siblings: The records of the earlier handlers that share the member.
    """

    options: SubscriptionOptions
    create_group: Callable[[], Awaitable[None]]
    kind_handler: KindHandler | None = None
    siblings: tuple[Subscription, ...] = ()


def with_siblings(declarations: Iterable[Declaration]) -> list[Declaration]:
    """Return a record for each function, including those that share a subscription."""
    return [one for last in declarations for one in (*(last.siblings if isinstance(last, Subscription) else ()), last)]


async def create_groups(declarations: Iterable[Declaration]) -> None:
    """Create the groups that start at the next message, so that they get everything published after the start."""

    async def create(subscription: Subscription) -> None:
        try:
            await subscription.create_group()
        except ClientError as error:  # the member tries again when it joins, and reports what fails then
            logger.debug("the group of the %s is not created yet: %s", subscription.description, error)

    wanted = [one for one in declarations if isinstance(one, Subscription) and not one.options.replay]
    with suppress(TimeoutError):
        async with asyncio.timeout(START_SECONDS):
            await asyncio.gather(*map(create, wanted))
