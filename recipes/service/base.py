"""The declarations of a service, shared by the async and the blocking class."""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import UTC, timedelta, tzinfo
from functools import partial, wraps
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import (
    Any,
    Concatenate,
    Generic,
    Literal,
    NamedTuple,
    ParamSpec,
    Protocol,
    TypedDict,
    TypeVar,
    cast,
    overload,
)

from recipes._base.arguments import duration, plain_name, whole_number
from recipes._base.callables import Handler
from recipes._base.serialization import Storable, to_value
from recipes._core.handoff import Handoff
from recipes._core.threads import call_on_thread
from recipes.client.background import on_background_thread
from recipes.client.client import Client, client_for
from recipes.client.settings import ChannelConfig
from recipes.config.binding import Model
from recipes.config.document import DocumentFormat
from recipes.config.hot_config import HotConfig
from recipes.discovery.discovery import Discovery
from recipes.discovery.health_check import Check
from recipes.discovery.load_balancing import Ejection, Strategy
from recipes.discovery.own_address import LOOPBACK, PORT_MAX, join_host_port
from recipes.discovery.shared_registration import SharedRegistration
from recipes.jobs.cron.cron import Cron, check_overlap
from recipes.jobs.queue.job import QueueItem
from recipes.jobs.queue.queue import Queue
from recipes.jobs.queue.worker_loop import PREFETCH_MAX
from recipes.locks.election import Election
from recipes.locks.lock import Lock
from recipes.locks.semaphore import Semaphore
from recipes.pubsub.consumer_group.dead_letters import DeadLetter
from recipes.pubsub.consumer_group.group_subscriber import GroupSubscriber
from recipes.pubsub.topic import SHARDS, Topic
from recipes.service.announcer import Announcer
from recipes.service.default_topic import DEFAULT_MESSAGES, DefaultTopic
from recipes.service.handler_signature import HandlerSignature, Invoke
from recipes.service.lock_name import LockNameTemplate
from recipes.service.runtime import ReopenableView, Runtime
from recipes.service.subscription import MessageHandler
from recipes.service.task import C, Enqueued, Task, TaskDecorator

P = ParamSpec("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., object])

KEEP_DEAD_LETTERS = timedelta(days=14)
"""How long a service keeps dead letters by default."""


class ConfigOptions(TypedDict, total=False):
    """The arguments of :class:`~recipes.HotConfig` that ``svc.config`` passes on."""

    format: DocumentFormat | None
    tree: bool
    cache: str | Path | None
    labels: Mapping[str, str] | None
    instance: str | None
    debounce: float | timedelta
    debounce_max: float | timedelta
    resync: float | timedelta
    store_schema: bool
    on_deleted: Literal["default", "keep"]


class LockedDecorator(Protocol):
    """The type of ``svc.locked(...)``: callers do not pass a leading ``HeldLock`` parameter."""

    @overload
    def __call__(self, function: Callable[Concatenate[C, P], R], /) -> Callable[P, R]: ...

    @overload
    def __call__(self, function: F, /) -> F: ...


class BaseService(Generic[Enqueued]):
    """What :class:`recipes.Service` and :class:`recipes.sync.Service` have in common."""

    def __init__(
        self,
        name: str,
        *,
        endpoints: str | Sequence[str] | None = None,
        namespace: str = "",
        workers: bool = True,
        ttl: int | timedelta = 10,
        drain: float | timedelta = 30.0,
    ) -> None:
        self.name = plain_name("service", name)
        self._workers = workers
        self._ttl = ttl
        self._drain = duration("drain", drain, zero=True)
        self._namespace = namespace
        self._endpoints = endpoints if endpoints is None or isinstance(endpoints, str) else ",".join(endpoints)
        self._channel_config: ChannelConfig | None = None  # set by kvctl serve
        self._runtime = Runtime(self.name, self._connect)
        self._tasks: dict[str, Task[Any, Any, Enqueued]] = {}
        self._subscriptions: list[tuple[str, str]] = []
        self._group_overrides: Mapping[str, Any] = {}  # set by the test harness
        self._cron_jobs: dict[Callable[..., object], tuple[str, Invoke]] = {}
        self._topics: dict[str, Callable[[], Topic]] = {}
        self._declared_shards: dict[str, int] = {}
        self._http_clients: Any = None

    def _connect(self) -> Client:
        """Return a new client."""
        if self._channel_config is not None:
            return client_for(self._channel_config, self._namespace)
        environ = dict(os.environ)
        if self._endpoints is not None:
            environ["KVCTL_ENDPOINTS"] = self._endpoints
        return Client.from_env(environ, namespace=self._namespace)

    # What differs between the async and the blocking service.

    def _submit(self, enqueue: Coroutine[Any, Any, str]) -> Enqueued:
        raise NotImplementedError

    def _expose(self, context: object) -> object:
        """Return a job, lock or leadership as handlers see it."""
        raise NotImplementedError

    def _check_handler(self, signature: HandlerSignature) -> None:
        """Raise if this service cannot run such a function."""

    def _hold_blocking(self, lock: Lock | Semaphore, body: Callable[[object], R]) -> R:
        """Call ``body(held)`` on the calling thread while holding a lock."""
        raise NotImplementedError

    # Registration, settings and discovery

    def register(
        self,
        *,
        port: int | None = None,
        address: str | None = None,
        check: Check | str | None = "tcp",
        drain: float | timedelta = 5.0,
        metadata: Mapping[str, str] | None = None,
        tags: Iterable[str] = (),
        weight: float = 1.0,
        version: str = "",
    ) -> None:
        """Register this process as an instance of the service while it runs.

        The worker processes of one server share one record. At SIGTERM the instance is marked as draining, and the
        server gets the signal ``drain`` seconds later.

        Args:
            port: The port to register, with the address from which this machine reaches the cluster.
            address: ``HOST:PORT`` to register instead; or only the host, together with ``port``.
            check: The instance is listed only while this passes: ``"tcp"`` (its port accepts connections), a URL that
                responds with 2xx, a function that returns a bool, or None for no check.
            drain: Seconds that callers get to stop choosing the instance before its port closes.
            metadata: Key-value labels.
            tags: Tags that callers can filter by.
            weight: The instance's share of the calls.
            version: The version of its software.
        """
        self._runtime.check_not_running("register")
        if self._runtime.announcer is not None:
            raise ValueError(f"service {self.name!r} is already registered; use Registry.register for a second port")
        if port is not None:
            whole_number("port", port, most=PORT_MAX)
            if address and (address.count(":") == 1 or "]:" in address or "/" in address):
                raise ValueError(f"address={address!r}: together with port=, give only the host")
            address = address and join_host_port(address.strip("[]"), port)
        elif not address:
            raise ValueError('register() needs port=8000 or address="10.0.0.5:8000"')
        if callable(check):
            signature = HandlerSignature(check, "register")
            check = cast(Check, partial(self._invoker(check, signature), None, dict))
        create = partial(
            SharedRegistration.of,
            self.name,
            ttl=self._ttl,
            check=check,
            metadata=metadata,
            tags=tuple(tags),
            weight=weight,
            version=version,
        )
        create(self._runtime.client, address or f"{LOOPBACK}:{port}").discard()  # validates the arguments now
        self._runtime.announcer = Announcer(create, address or "", port or 0, duration("drain", drain, zero=True))

    def _config(self, key: str, model: type[Model], options: Mapping[str, Any]) -> HotConfig[Model]:
        self._runtime.check_not_running("config")
        config = HotConfig.__new__(HotConfig)
        initialize = partial(HotConfig.__init__, config, self._runtime.client, key, model=model, wait=False, **options)
        initialize()
        self._runtime.resources.append(ReopenableView(config, initialize, "_callbacks", "_invalid_callbacks"))
        return config

    def _discover(
        self,
        service: str,
        strategy: Strategy | None,
        tags: Iterable[str],
        ejection: Ejection | None,
        cache: str | Path | None,
    ) -> Discovery:
        self._runtime.check_not_running("discover")
        view = Discovery.__new__(Discovery)
        options: dict[str, Any] = {"strategy": strategy, "tags": tuple(tags), "ejection": ejection, "cache": cache}
        initialize = partial(Discovery.__init__, view, self._runtime.client, service, wait=False, **options)
        initialize()
        self._runtime.resources.append(ReopenableView(view, initialize, "_listeners"))
        return view

    def _http_client(self, library: str, client: object, services: Iterable[object], options: dict[str, Any]) -> Any:
        """Create a client with :mod:`recipes.integrations`, which is an optional layer above and is loaded by name."""
        if library == "httpx" and find_spec("httpx") is None and find_spec("httpx2") is not None:
            library = "httpx2"
        if self._http_clients is None:
            self._http_clients = import_module("recipes.integrations.service_clients").ServiceClients(
                self._runtime, client
            )
        return self._http_clients.create(library, services, options)

    # Locks

    def locked(self, name: str, *, timeout: float | timedelta | None = None, limit: int = 1) -> LockedDecorator:
        """Run the decorated function under a distributed lock.

        A parameter annotated with ``HeldLock`` receives the lock, for its guard and fencing token; put it first. If the
        lock is lost, an async function is cancelled, and either kind of call raises ``SessionLostError``.

        Args:
            name: The lock's name, with placeholders for the function's parameters, such as ``"orders/{id}"``.
            timeout: Seconds to wait for the lock before raising ``AcquireTimeoutError``. Defaults to no limit.
            limit: How many calls may run concurrently in the cluster. Above 1 the lock is a semaphore.
        """
        if not isinstance(name, str) or not name:
            raise TypeError('@locked takes a lock name: write @svc.locked("orders/{order_id}")')

        def create(lock_name: str) -> Lock | Semaphore:
            if whole_number("limit", limit) == 1:
                return Lock(self._runtime.client, lock_name, ttl=self._ttl, timeout=timeout)
            return Semaphore(self._runtime.client, lock_name, limit, ttl=self._ttl, timeout=timeout)

        def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
            signature = HandlerSignature(function, "locked")
            self._check_handler(signature)
            template = LockNameTemplate(name, signature)
            create(name)  # validates the arguments now

            def prepare(*args: object, **kwargs: object) -> tuple[Lock | Semaphore, Callable[[object], Any]]:
                self._runtime.running_loop(f"lock {name!r}")
                given = signature.public.bind(*args, **kwargs)
                values = dict(given.arguments)
                given.apply_defaults()

                def body(held: object) -> object:
                    if signature.context is None:  # unchanged: a wrapper may look for a keyword
                        return function(*args, **kwargs)
                    bound = signature.bind(held, values)
                    return function(*bound.args, **bound.kwargs)

                return create(template.fill(given.arguments)), body

            async def call_async(*args: object, **kwargs: object) -> object:
                lock, body = prepare(*args, **kwargs)
                async with cast("AbstractAsyncContextManager[object]", lock) as held:
                    return await body(held)

            def call_blocking(*args: object, **kwargs: object) -> object:
                lock, body = prepare(*args, **kwargs)
                result = self._hold_blocking(lock, body)
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError(f"{signature.label}: its coroutine would run unlocked; wrap it with an async def")
                return result

            wrapper = wraps(function)(call_async if signature.is_async else call_blocking)
            wrapper.__signature__ = signature.public  # type: ignore[attr-defined]
            return wrapper

        return cast(LockedDecorator, decorate)

    # Handlers

    @overload
    def task(
        self, function: Callable[Concatenate[C, P], R], /
    ) -> Task[P, Callable[Concatenate[C, P], R], Enqueued]: ...

    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, Callable[P, R], Enqueued]: ...

    @overload
    def task(
        self,
        /,
        *,
        name: str | None = None,
        max_tries: int = 5,
        retry_delay: float | timedelta = 5.0,
        concurrency: int = 1,
        prefetch: int = 0,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = KEEP_DEAD_LETTERS,
        max_items: int | None = None,
        on_dead_letter: Callable[[QueueItem], object] | None = None,
    ) -> TaskDecorator[Enqueued]: ...

    def task(
        self,
        function: Callable[..., object] | None = None,
        /,
        *,
        name: str | None = None,
        max_tries: int = 5,
        retry_delay: float | timedelta = 5.0,
        concurrency: int = 1,
        prefetch: int = 0,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = KEEP_DEAD_LETTERS,
        max_items: int | None = None,
        on_dead_letter: Callable[[QueueItem], object] | None = None,
    ) -> object:
        """Declare a background task: ``send_receipt.enqueue(7)`` runs it on some instance, at least once.

        Arguments are validated by their annotations at ``enqueue`` and again in the worker. A parameter annotated with
        ``Job`` receives the job; put it first.

        Args:
            function: The function, when the decorator is used without parentheses.
            name: The queue's name. Defaults to ``SERVICE.FUNCTION``, so set it before you rename the function.
            max_tries: Attempts before a call is dead-lettered.
            retry_delay: Seconds before the first retry; each further delay is four times as long.
            concurrency: How many calls run concurrently in each process.
            prefetch: How many more calls each process claims in advance; see ``Queue.run``.
            timeout: Seconds after which an attempt fails. Defaults to no limit.
            keep: How long dead letters are kept; None keeps them forever.
            max_items: ``enqueue`` raises ``QueueFullError`` above this many unfinished calls. Defaults to no limit.
            on_dead_letter: Called at least once with each dead-lettered call, as a ``QueueItem``.
        """
        if isinstance(function, str):
            raise TypeError(f"@task takes the queue's name as a keyword: write @svc.task(name={function!r})")

        def decorate(function: Callable[..., object]) -> Task[Any, Any, Enqueued]:
            signature = HandlerSignature(function, "task")
            task_name = self._name_of(function, signature, name)
            create = partial(
                Queue, name=task_name, max_tries=max_tries, retry_delay=retry_delay, keep=keep, max_items=max_items
            )
            queue = self._runtime.per_connection(create)
            whole_number("concurrency", concurrency)
            whole_number("prefetch", prefetch, least=0, most=PREFETCH_MAX)
            Handler(function, timeout)  # validates the timeout now
            hook = self._dead_letter_hook(on_dead_letter)

            def running_queue() -> Queue:
                self._runtime.running_loop(f"enqueue {task_name!r}")
                return queue()

            def run() -> Awaitable[None]:
                return queue().run(
                    task._handle,
                    concurrency=concurrency,
                    prefetch=prefetch,
                    ttl=self._ttl,
                    drain=self._drain,
                    timeout=timeout,
                    on_dead_letter=hook,
                )

            invoke = self._invoker(function, signature)
            task: Task[Any, Any, Enqueued] = Task(function, signature, running_queue, invoke, self._submit, task_name)
            self._runtime.add_handler_loop(f"task {task_name!r}", run, "give one of them another name=")
            self._tasks[task_name] = task
            return task

        return decorate if function is None else decorate(function)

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
        if name in self._declared_shards:
            raise ValueError(f"topic {name!r} is already declared: pass all its options to one svc.topic call")
        whole_number("shards", shards)
        create: Callable[[Client], Topic] = partial(DefaultTopic, name=name)
        if keep_messages is not DEFAULT_MESSAGES or keep_bytes is not None or keep_seconds is not None:
            create = partial(
                Topic, name=name, keep_bytes=keep_bytes, keep_messages=keep_messages, keep_seconds=keep_seconds
            )
        self._topics[name] = self._runtime.per_connection(create)  # validates the arguments now
        self._declared_shards[name] = shards

    def subscribe(
        self,
        topic: str,
        *,
        group: str | None = None,
        max_tries: int = 5,
        retry_delay: float | timedelta = 1.0,
        concurrency: int = 1,
        timeout: float | timedelta | None = None,
        keep: float | timedelta | None = KEEP_DEAD_LETTERS,
        replay: bool = True,
        on_dead_letter: Callable[[DeadLetter], object] | None = None,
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
        """
        if not isinstance(topic, str):
            raise TypeError('@subscribe takes a topic: write @svc.subscribe("order-events")')
        group = self.name if group is None else group

        def decorate(function: F) -> F:
            signature = HandlerSignature(function, "subscribe")
            messages = MessageHandler(signature, self._invoker(function, signature))
            handler = Handler(messages.handle, timeout)
            whole_number("concurrency", concurrency)
            options: dict[str, Any] = {"max_tries": max_tries, "retry_delay": retry_delay, "keep": keep}

            def join() -> GroupSubscriber:
                chosen: dict[str, Any] = {"replay": replay, "ttl": self._ttl, **options, **self._group_overrides}
                shards = self._declared_shards.get(topic, SHARDS)
                return Topic(self._runtime.client, topic).consume(group, shards=shards, **chosen)

            def run() -> Awaitable[None]:
                member = join()
                return member._run_deliveries(handler, concurrency, self._drain, member._hook(hook, timeout))

            hook = self._dead_letter_hook(on_dead_letter)
            join()  # validates the arguments now
            self._runtime.add_handler_loop(
                f"subscription to {topic!r} in group {group!r}",
                run,
                "the two would split the messages, so give one of them another group=",
            )
            self._subscriptions.append((topic, group))
            return function

        return decorate

    def cron(
        self,
        schedule: str | int | timedelta,
        *,
        name: str | None = None,
        zone: str | tzinfo = UTC,
        overlap: Literal["skip", "wait", "allow"] = "skip",
        retry: bool = False,
        late: float | timedelta = 60.0,
        timeout: float | timedelta | None = None,
    ) -> Callable[[F], F]:
        """Run the decorated function on a schedule: once per cluster, however many processes run the service.

        A parameter annotated with ``Fire`` receives the scheduled time, its guard and its fencing token.

        Args:
            schedule: A cron expression such as ``"0 3 * * *"``, or an interval in whole seconds.
            name: The job's name. Defaults to ``SERVICE.FUNCTION``.
            zone: The time zone of the expression, such as ``"Europe/Berlin"``.
            overlap: What happens to a scheduled time while the previous run is still in progress.
            retry: Whether a run that fails, or whose process dies, is retried (five attempts in all).
            late: Seconds after its time in which a run may still start.
            timeout: Seconds after which a run fails. Defaults to no limit.
        """
        if callable(schedule):
            raise TypeError('@cron takes a schedule: write @svc.cron("0 3 * * *")')
        check_overlap(overlap)

        def decorate(function: F) -> F:
            signature = HandlerSignature(function, "cron")
            signature.check_no_arguments()
            job_name = self._name_of(function, signature, name)
            invoke = self._invoker(function, signature)
            create = partial(Cron, name=job_name, schedule=schedule, zone=zone, late=late, retry=retry, ttl=self._ttl)
            create(self._runtime.client)  # validates the arguments now
            Handler(function, timeout)

            async def run() -> None:
                async with create(self._runtime.client) as job:
                    await job.run(_without_arguments(invoke), overlap=overlap, timeout=timeout, drain=self._drain)

            self._runtime.add_handler_loop(f"cron job {job_name!r}", run, "give one of them another name=")
            self._cron_jobs[function] = job_name, invoke
            return function

        return decorate

    def leader(self, name: str) -> Callable[[F], F]:
        """Run the decorated function on one instance at a time; see :meth:`recipes.Election.run`.

        An async function is cancelled when the leadership is lost or the service stops. A plain function cannot be
        cancelled: it must take a ``Leadership`` parameter and return once ``leadership.revoked`` is set.

        Args:
            name: What is led. The election's name is ``leaders/SERVICE/NAME``.
        """
        if not isinstance(name, str):
            raise TypeError('@leader takes a name: write @svc.leader("reconciler")')
        election = f"leaders/{self.name}/{plain_name('leader', name)}"

        def decorate(function: F) -> F:
            signature = HandlerSignature(function, "leader")
            signature.check_no_arguments()
            handler = _without_arguments(self._invoker(function, signature))
            if not signature.is_async and signature.context is None:
                raise TypeError(
                    f"{signature.label}: a plain function cannot be cancelled; add a parameter 'leadership: "
                    "Leadership' and return once leadership.revoked is set"
                )
            self._runtime.add_handler_loop(
                f"leader {name!r}",
                lambda: Election(self._runtime.client, election, ttl=self._ttl).run(handler),
                "give one of them another name",
            )
            return function

        return decorate

    def _publish(
        self, topic: str, value: Storable, key: str | None, id: str | None, headers: Mapping[str, str] | None
    ) -> Coroutine[Any, Any, int]:
        return self._topic(topic).publish(to_value(value), key=key, id=id, headers={} if headers is None else headers)

    def _prepare_publish(
        self, topic: str, value: Storable, key: str | None, id: str | None, headers: Mapping[str, str] | None
    ) -> Coroutine[Any, Any, Handoff]:
        return self._topic(topic).prepare_publish(
            to_value(value), key=key, id=id, headers={} if headers is None else headers
        )

    def _topic(self, topic: str) -> Topic:
        self._runtime.running_loop(f"publish to {topic!r}")
        if topic not in self._topics:
            self._topics[topic] = self._runtime.per_connection(partial(DefaultTopic, name=topic))
        return self._topics[topic]()

    def _dead_letter_hook(self, function: Callable[[Any], object] | None) -> Callable[[object], Awaitable[None]] | None:
        """Return an ``on_dead_letter`` function that runs as handlers do."""
        if function is None:
            return None
        signature = HandlerSignature(function, "on_dead_letter")
        try:
            signature.public.bind(None)
        except TypeError:
            raise TypeError(f"on_dead_letter={function!r}: declare one parameter for the dead letter") from None
        invoke = self._invoker(function, signature)

        async def hook(letter: object) -> None:
            await invoke(None, lambda: signature.public.bind(letter).arguments)

        return hook

    def _name_of(self, function: Callable[..., object], signature: HandlerSignature, name: str | None) -> str:
        if name is not None:
            return name
        if not getattr(function, "__name__", "").isidentifier():
            raise ValueError(f"{signature.label}: the function has no stable name; give name=")
        return f"{self.name}.{function.__name__}"

    def _invoker(self, function: Callable[..., Any], signature: HandlerSignature) -> Invoke:
        """Return how to call a handler: an async function on the loop, a plain one on a thread."""
        self._check_handler(signature)

        def call(context: object, values: Callable[[], Mapping[str, Any]]) -> Any:
            bound = signature.bind(self._expose(context) if signature.context else None, values())
            return function(*bound.args, **bound.kwargs)

        @wraps(function, updated=())
        def call_with_fresh_connections(
            context: object, values: Callable[[], Mapping[str, Any]], defers: bool
        ) -> object:
            _close_old_connections()
            try:
                with self._runtime.handling():
                    result = call(context, values)
                return _Deferred(result) if defers and inspect.iscoroutine(result) else result
            finally:
                _close_old_connections()

        async def invoke(context: object, values: Callable[[], Mapping[str, Any]]) -> object:
            with self._runtime.handling():
                if signature.is_async:
                    return await call(context, values)
                result = await call_on_thread(call_with_fresh_connections, context, values, not on_background_thread())
                return await result.coroutine if isinstance(result, _Deferred) else result

        return invoke

    def __repr__(self) -> str:
        return f"Service({self.name!r})"


class _Deferred(NamedTuple):
    """The coroutine that a lambda or a plain wrapper returned. It belongs on the service's loop, not on the thread."""

    coroutine: Awaitable[object]


def _without_arguments(invoke: Invoke) -> Callable[[object], Awaitable[None]]:
    async def handler(context: object) -> None:
        await invoke(context, dict)

    return handler


def _close_old_connections() -> None:
    """Close Django's broken or expired database connections on this thread, as Django does around each request."""
    if (database := sys.modules.get("django.db")) is not None and sys.modules["django.conf"].settings.configured:
        database.close_old_connections()
