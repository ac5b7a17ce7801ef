"""The state of a service, and the steps that all kinds of declarations share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import timedelta
from importlib import import_module
from typing import (
    Any,
    ClassVar,
)

from recipes._base.arguments import duration, plain_name
from recipes.primitives.rate_limiter.limit import Limit
from recipes.pubsub.topic import Topic
from recipes.service.around_hooks import CallKind
from recipes.service.connection import Connection
from recipes.service.declaration_site import DeclarationSite
from recipes.service.deferral import Deferral
from recipes.service.handler_invocation import Invoker
from recipes.service.handler_signature import HandlerSignature
from recipes.service.health import Health
from recipes.service.http_clients import HttpClients
from recipes.service.recipe_use import RecipeUse
from recipes.service.reloader_guard import ReloaderGuard
from recipes.service.runtime import Runtime
from recipes.service.start_check import StartCheck
from recipes.service.startup_report import report_start
from recipes.service.worker_info import WorkerInfo, read_workers
from recipes.service.workload import Workload

KEEP_DEAD_LETTERS = timedelta(days=14)
"""How long a service keeps dead letters by default."""


class ServiceCore:
    """What each class in :mod:`recipes.service.declarations` builds on."""

    _is_blocking: ClassVar[bool]

    def __init__(
        self,
        name: str,
        *,
        endpoints: str | Sequence[str] | None = None,
        namespace: str = "",
        workers: bool = True,
        ttl: int | timedelta = 10,
        drain: float | timedelta = 30.0,
        include: Iterable[str] = (),
        concurrency: int | None = None,
        pools: Iterable[str] | None = None,
    ) -> None:
        self.name = plain_name("service", name)
        self._include = _module_names(include)
        self._workers = workers
        self._workload = Workload.of(pools, concurrency)
        self._ttl = ttl
        self._drain = duration("drain", drain, zero=True)
        members = endpoints if endpoints is None or isinstance(endpoints, str) else ",".join(endpoints)
        self._connection = Connection(members, namespace, blocking=self._is_blocking)
        self._runtime = Runtime(self.name, self._connection, ttl, self._drain)
        self._group_overrides: Mapping[str, Any] = {}  # set by the test harness
        self._deferral = Deferral()
        self._sites: dict[str, DeclarationSite] = {}
        self._topics: dict[str, Callable[[], Topic]] = {}
        self._limits: dict[tuple[object, ...], Limit] = {}
        self._declared_shards: dict[str, int] = {}
        self._uses: set[RecipeUse] = set()  # of the declarations that are not handlers
        self._http_clients: HttpClients | None = None
        if self._is_blocking:
            self._runtime.resources.append(ReloaderGuard(self._runtime))
        self._start_check = StartCheck(self.name, self._has_handlers, workers=workers)
        self._start_check.note_use()

    def health(self) -> Health:
        """Return the state of the service in this process, for a readiness endpoint.

        It sends no request, so it returns immediately during an outage. It works on any thread, and is never awaited.
        """
        return self._runtime.health()

    def _read_workers(self) -> Coroutine[Any, Any, list[WorkerInfo]]:
        return self._connection.send(lambda: read_workers(self._runtime.client, self.name))

    def _start_workload(self) -> Workload | None:
        """Return what ``start()`` runs."""
        return self._workload if self._workers else None

    def _serve_workload(self, pools: Iterable[str] | None, concurrency: int | None) -> Workload:
        """Return what ``serve()`` runs."""
        return Workload.of(pools, self._workload.concurrency if concurrency is None else concurrency)

    def _has_handlers(self) -> bool:
        return bool(self._runtime.declarations or self._include)

    def _import_included(self) -> None:
        """Import the modules of ``include``. Not on the background loop, which must never wait for an import lock."""
        for module in self._include:
            try:
                import_module(module)
            except ImportError as error:
                error.add_note(f"service {self.name!r} lists {module!r} in include=")
                raise

    def _resolve_declarations(self, workload: Workload | None, *, serving: bool) -> None:
        """Complete and log the list of handlers. Each start calls this first, on its caller's thread."""
        self._start_check.note_start()
        self._import_included()
        if workload is not None:
            workload.check(self.name, self._runtime.declarations, serving=serving)
        report_start(self.name, self._runtime.declarations, workload, serving=serving)

    def _recipe_uses(self) -> list[RecipeUse]:
        """Return everything that the declarations use in the cluster."""
        self._import_included()
        handlers = {RecipeUse.of(declaration) for declaration in self._runtime.declarations}
        # A subscriber declares a topic for its shards. Any other service does so because it publishes.
        subscribed = {declaration.name for declaration in self._runtime.declarations.of_kind("subscription")}
        published = {RecipeUse("publish", topic) for topic in self._declared_shards.keys() - subscribed}
        own = {RecipeUse("service", self.name)} if handlers or self._runtime.announcer is not None else set()
        limits = {RecipeUse("limit", limit.name) for limit in self._limits.values()}
        return sorted(self._uses | handlers | published | own | limits)

    def _is_duplicate(self, declaration: str) -> bool:
        """Record a declaration that may be made only once. A second import of its module does not count."""
        site = DeclarationSite.current()
        earlier = self._sites.get(declaration)
        if earlier is not None and not site.repeats(earlier):
            return True
        self._sites[declaration] = site
        return False

    # What differs between the async and the blocking service.

    def _expose(self, context: object) -> object:
        """Return a job, lock or leadership as handlers see it."""
        raise NotImplementedError

    def _check_handler(self, signature: HandlerSignature) -> None:
        """Raise if this service cannot run such a function."""

    def _dead_letter_hook(
        self, function: Callable[[Any], object] | None, name: str
    ) -> Callable[[object], Awaitable[None]] | None:
        """Return an ``on_dead_letter`` function that runs as handlers do."""
        if function is None:
            return None
        signature = HandlerSignature(function, "on_dead_letter")
        try:
            signature.public.bind(None)
        except TypeError:
            raise TypeError(f"on_dead_letter={function!r}: declare one parameter for the dead letter") from None
        invoke = self._invoker(function, signature, "dead_letter", name)

        async def hook(letter: object) -> None:
            await invoke(None, lambda: signature.public.bind(letter).arguments)

        return hook

    def _name_of(self, function: Callable[..., object], signature: HandlerSignature, name: str | None) -> str:
        if name is not None:
            return name
        if not getattr(function, "__name__", "").isidentifier():
            raise ValueError(f"{signature.label}: the function has no stable name; give name=")
        return f"{self.name}.{function.__name__}"

    def _invoker(
        self, function: Callable[..., Any], signature: HandlerSignature, kind: CallKind | None, name: str
    ) -> Invoker:
        """Return how to call a handler: an async function on the loop, a plain one on a thread.

        The service's hooks wrap it, unless ``kind`` is None.
        """
        self._check_handler(signature)
        if kind is not None:
            self._runtime.hooks.admit(signature)
        return Invoker(function, signature, self._runtime, self._expose, kind, name)

    def __repr__(self) -> str:
        return f"Service({self.name!r})"


def _module_names(include: Iterable[str]) -> tuple[str, ...]:
    if isinstance(include, Iterable) and not isinstance(include, str):
        names = tuple(include)
        if all(isinstance(name, str) and name and not name.startswith(".") for name in names):
            return names
    raise TypeError(f'include={include!r}: expected a list of absolute module names, such as ["shop.tasks"]')
