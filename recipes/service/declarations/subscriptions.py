"""``@svc.subscribe``: a consumer group and the loop that handles its messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Any

from recipes._base.arguments import whole_number
from recipes._core.attempt import Handler
from recipes.jobs.queue.retry_filter import RetryFilter
from recipes.pubsub.consumer_group.dead_letters import DeadLetter
from recipes.pubsub.consumer_group.group_subscriber import Delivery, GroupSubscriber, run_on_host
from recipes.pubsub.consumer_group.service_subscriber import ServiceSubscriber
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.topic import SHARDS
from recipes.service.declarations.handler_invocation import Invoker, dead_letter_hook
from recipes.service.handlers.declaration_record import Declaration
from recipes.service.handlers.handler_signature import F, HandlerSignature
from recipes.service.handlers.workload import pool_name
from recipes.service.runtime import Runtime
from recipes.service.topics.subscription import MessageParser, settle_without_retry


def declare_subscription(
    runtime: Runtime,
    shards_of: Callable[[str], int | None],
    function: F,
    *,
    topic: str,
    group: str,
    concurrency: int,
    timeout: float | timedelta | None,
    on_dead_letter: Callable[[DeadLetter], object] | None,
    pool: str,
    retry_on: type[Exception] | tuple[type[Exception], ...] | None = None,
    **group_options: Any,
) -> F:
    """Declare a subscription. Its topic's shards may be declared later, until the start."""
    signature = HandlerSignature(function, "subscribe")
    invoke = Invoker(runtime, function, signature, "subscription", topic)
    parser = MessageParser(signature)
    call = invoke.handler(lambda delivery: parser.parse(delivery.message))
    on_error = partial(settle_without_retry, RetryFilter(Exception if retry_on is None else retry_on))
    handler: Handler[Delivery] = Handler(call, Handler.checked(function, timeout).timeout, on_error=on_error)
    whole_number("concurrency", concurrency)

    def join() -> GroupSubscriber:
        chosen: dict[str, Any] = {"ttl": runtime.ttl, **group_options, **runtime.group_overrides}
        shards = shards_of(topic)
        keys = TopicKeys(topic)
        return ServiceSubscriber(
            runtime.client, keys, group, shards=shards or SHARDS, declares_shards=shards is not None, **chosen
        )

    def run() -> Awaitable[None]:
        return run_on_host(join(), runtime.host, handler, concurrency, runtime.drain_seconds, hook)

    hook = dead_letter_hook(runtime, on_dead_letter, topic)
    join()  # validates the arguments now
    runtime.declare(
        Declaration(
            kind="subscription",
            name=topic,
            group=group,
            function=function,
            invoke=invoke,
            run=run,
            resolve=parser.resolve,
            concurrency=concurrency,
            pool=pool_name(pool),
        )
    )
    return function
