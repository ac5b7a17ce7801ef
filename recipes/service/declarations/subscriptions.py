"""``svc.topic``, ``@svc.subscribe`` and publishing."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from datetime import timedelta
from functools import partial
from typing import (
    Any,
    TypeVar,
)

from recipes._base.arguments import plain_name, whole_number
from recipes._base.callables import Handler
from recipes._base.serialization import Storable, to_value
from recipes._core.handoff import Handoff
from recipes.client.client import Client
from recipes.pubsub.consumer_group.dead_letters import DeadLetter
from recipes.pubsub.consumer_group.hosted_subscriber import HostedSubscriber
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.subscriber import Resync
from recipes.pubsub.topic import SHARDS, Topic
from recipes.service.core import KEEP_DEAD_LETTERS
from recipes.service.declaration_record import DEFAULT_POOL, Declaration
from recipes.service.declarations.broadcasts import BroadcastDeclarations
from recipes.service.default_topic import DEFAULT_MESSAGES, DefaultTopic
from recipes.service.handler_signature import HandlerSignature
from recipes.service.subscription import MessageHandler
from recipes.service.workload import pool_name

F = TypeVar("F", bound=Callable[..., object])

DEFAULT_TRIES = 5
DEFAULT_RETRY_DELAY = 1.0


class SubscriptionDeclarations(BroadcastDeclarations):
    """Declares topics and subscriptions."""

    def topic(
        self,
        name: str,
        *,
        keep_bytes: int | None = None,
        keep_messages: int | None = DEFAULT_MESSAGES,
        keep_seconds: float | timedelta | None = None,
        shards: int = SHARDS,
    ) -> None:
        """Declare a topic's limits and its number of shards, before the service starts.

        Publishers enforce the limits, so declare the same ones in every service that publishes to the topic. A limit
        deletes messages even if a consumer group has not handled them; they are counted as the group's lost messages.

        If no limit is declared, the topic keeps 100,000 messages. Those that every consumer group has handled are then
        kept only up to 16 MiB or 5% of the server's quota, whichever is less, and not at all on a full store.

        Args:
            name: The topic's name.
            keep_bytes: Keep the newest messages up to this total payload size. None for no limit.
            keep_messages: Keep this many of the newest messages. None for no limit.
            keep_seconds: Keep each message for this long. None for no limit.
            shards: The number of shards of this service's consumer groups, which limits how many processes handle
                messages. Must be the same for all members of a group.
        """
        self._runtime.check_not_running("topic")
        if self._is_duplicate(f"topic {name}") and name in self._declared_shards:
            raise ValueError(f"topic {name!r} is already declared: pass all its options to one svc.topic call")
        whole_number("shards", shards)
        create: Callable[[Client], Topic] = partial(DefaultTopic, name=name)
        declares_limits = keep_messages is not DEFAULT_MESSAGES or keep_bytes is not None or keep_seconds is not None
        if declares_limits:
            create = partial(
                Topic, name=name, keep_bytes=keep_bytes, keep_messages=keep_messages, keep_seconds=keep_seconds
            )
        self._topics[name] = self._connection.per_connection(create)  # validates the arguments now
        self._declared_shards[name] = shards

    def subscribe(
        self,
        topic: str,
        *,
        group: str | None = None,
        max_tries: int = DEFAULT_TRIES,
        retry_delay: float | timedelta = DEFAULT_RETRY_DELAY,
        concurrency: int = 1,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = KEEP_DEAD_LETTERS,
        replay: bool = True,
        on_dead_letter: Callable[[DeadLetter], object] | None = None,
        pool: str = DEFAULT_POOL,
        broadcast: bool = False,
        on_gap: Callable[[Resync], object] | Callable[[], object] | None = None,
    ) -> Callable[[F], F]:
        """Handle a topic's messages with the decorated function: each one on one instance, at least once.

        The annotation of its parameter decides how messages are parsed: a model, ``str``, ``bytes`` or ``Message``.
        Invalid messages are dead-lettered without retries. A parameter annotated with ``Delivery`` receives that.

        Args:
            topic: The topic's name.
            group: The consumer group. Defaults to the service's name.
            max_tries: Attempts before a message is dead-lettered.
            retry_delay: Seconds before the first retry; each further delay is four times as long.
            concurrency: How many messages are handled concurrently in each process. Those with one key stay in order.
            timeout: Seconds after which an attempt fails. Defaults to no limit.
            keep: How long dead letters are kept; None keeps them forever.
            replay: Whether a new group starts at the oldest retained message instead of the next one.
            on_dead_letter: Called at least once with each ``DeadLetter``.
            pool: Only processes that run this pool join the group; see :meth:`serve`.
            broadcast: Handle each message in every started process instead, in order and with one attempt, also with
                ``workers=False``. There is no group, so of the other options only ``timeout`` applies.
            on_gap: With ``broadcast``: called if this process may have missed a message, or the function failed on one.
                It may take a ``Resync``.
        """
        if not isinstance(topic, str):
            raise TypeError('@subscribe takes a topic: write @svc.subscribe("order-events")')
        if broadcast:
            is_given = {
                "group": group is not None,
                "max_tries": max_tries not in (1, DEFAULT_TRIES),
                "retry_delay": retry_delay != DEFAULT_RETRY_DELAY,
                "concurrency": concurrency != 1,
                "keep": keep != KEEP_DEAD_LETTERS,
                "on_dead_letter": on_dead_letter is not None,
                "pool": pool != DEFAULT_POOL,
            }
            if unusable := ", ".join(f"{option}=" for option, given in is_given.items() if given):
                raise TypeError(f"a broadcast reaches every process once, without a consumer group: remove {unusable}")
            return self._broadcast(topic, on_gap, timeout)
        if on_gap is not None:
            raise TypeError("on_gap= needs broadcast=True; the messages that a consumer group loses are logged")
        group = self.name if group is None else group

        def decorate(function: F) -> F:
            signature = HandlerSignature(function, "subscribe")
            invoke = self._invoker(function, signature, "subscription", topic)
            messages = MessageHandler(signature, invoke)
            handler = Handler(messages.handle, timeout)
            whole_number("concurrency", concurrency)
            options: dict[str, Any] = {"max_tries": max_tries, "retry_delay": retry_delay, "keep": keep}

            def join() -> HostedSubscriber:
                chosen: dict[str, Any] = {"replay": replay, "ttl": self._ttl, **options, **self._group_overrides}
                shards = self._declared_shards.get(topic, SHARDS)
                keys = TopicKeys(plain_name("topic", topic))
                return HostedSubscriber(self._runtime.host, self._runtime.client, keys, group, shards=shards, **chosen)

            def run() -> Awaitable[None]:
                return join().run_deliveries(
                    handler, concurrency=concurrency, drain=self._drain, on_dead_letter=hook, hook_timeout=timeout
                )

            hook = self._dead_letter_hook(on_dead_letter, topic)
            join()  # validates the arguments now
            self._runtime.declare(
                Declaration(
                    kind="subscription",
                    name=topic,
                    group=group,
                    function=function,
                    invoke=invoke,
                    run=run,
                    concurrency=concurrency,
                    pool=pool_name(pool),
                )
            )
            return function

        return decorate

    def _publish(
        self, topic: str, value: Storable, key: str | None, id: str | None, headers: Mapping[str, str] | None
    ) -> Coroutine[Any, Any, int]:
        payload = to_value(value)
        headers = {} if headers is None else headers
        return self._connection.send(lambda: self._topic(topic).publish(payload, key=key, id=id, headers=headers))

    def _prepare_publish(
        self, topic: str, value: Storable, key: str | None, id: str | None, headers: Mapping[str, str] | None
    ) -> Coroutine[Any, Any, Handoff]:
        payload = to_value(value)
        headers = {} if headers is None else headers
        return self._connection.send(
            lambda: self._topic(topic).prepare_publish(payload, key=key, id=id, headers=headers)
        )

    def _topic(self, topic: str) -> Topic:
        if topic not in self._topics:
            self._topics[topic] = self._connection.per_connection(partial(DefaultTopic, name=topic))
        return self._topics[topic]()
