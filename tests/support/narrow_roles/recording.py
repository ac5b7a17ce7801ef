"""Records the recipes that each connection of this process declares, and the keys that the library requests on it.

A connection declares what its service declares, and each recipe that the test has created on it. What the service
or its outbox publishes to at run time counts too, as does what it discovers: ``--publish`` and ``--call`` grant that.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import pytest

import recipes
from recipes.client.key_ranges import to_bytes, to_text
from recipes.client.transport.channel import Channel
from recipes.client.transport.permission_errors import Need, _needs
from recipes.client.transport.watch import WatchHub
from recipes.config.internals import keys_read_by
from recipes.integrations._outbox.transfer import CurrentLimits, Transfer
from recipes.pubsub.keys import TopicKeys
from recipes.pubsub.prefix_subscriber import PrefixSubscriber
from recipes.service.base import BaseService
from recipes.service.internals import recipe_uses
from recipes.service.recipe_use import RecipeUse
from tests.support.narrow_roles.role import Role, Stack, Uses

_KINDS: dict[type, str] = {
    recipes.Barrier: "barrier",
    recipes.Cache: "cache",
    recipes.ConfigStore: "config-editor",
    recipes.CountDownLatch: "latch",
    recipes.Counter: "counter",
    recipes.Cron: "cron",
    recipes.Discovery: "discovery",
    recipes.DoubleBarrier: "doublebarrier",
    recipes.Election: "election",
    recipes.Group: "group",
    recipes.HotConfig: "config-editor",
    recipes.IdSequence: "counter",
    recipes.Limit: "limit",
    recipes.Lock: "lock",
    recipes.Once: "once",
    recipes.Partitioner: "partitioner",
    recipes.Queue: "queue",
    recipes.RateLimiter: "ratelimiter",
    recipes.RWLock: "rwlock",
    recipes.Semaphore: "semaphore",
    recipes.Topic: "topic",
    recipes.Work: "work",
}
"""By class: its recipe in ``grant-recipe``."""

_PLUMBING = ("recipes.client", "recipes.sync", "recipes._runtime", "recipes._core.blocking")

# A connection may outlive its test, and send requests from the background during the next one.
_services: WeakSet[BaseService[Any]] = WeakSet()
_declared: WeakKeyDictionary[object, Uses] = WeakKeyDictionary()


@contextmanager
def recorded() -> Iterator[dict[object, Role]]:
    """Yield the role of each service, and of each connection without one. They are complete after the block."""
    recorder = _Recorder()
    with pytest.MonkeyPatch.context() as patch:
        for recipe, kind in _KINDS.items():
            _observe(patch, recipe, "__init__", partial(recorder.on_recipe, kind))
        _observe(patch, recipes.Registry, "register", recorder.on_register)
        _observe(patch, recipes.GroupSubscriber, "__init__", recorder.on_member)
        _observe(patch, PrefixSubscriber, "__init__", recorder.on_prefix_subscriber)
        _observe(patch, BaseService, "__init__", lambda service, *_, **__: _services.add(service))
        _observe(patch, BaseService, "_publish", recorder.on_publish)
        _observe(patch, Transfer, "_publisher", recorder.on_relay)
        _observe(patch, CurrentLimits, "of", recorder.on_relay_limits)
        _observe(patch, Channel, "unary", recorder.on_request)
        _observe(patch, WatchHub, "add", recorder.on_watch)
        yield recorder.roles
    recorder.add_declarations_of_services()


class _Recorder:
    """Each ``on_`` method takes the arguments of the method that it observes."""

    def __init__(self) -> None:
        self.roles: dict[object, Role] = {}

    def on_recipe(self, kind: str, recipe: Any, /, client: Any, name: str = "", *_: object, **options: Any) -> None:
        name = name or options.get("key") or options.get("service", "")
        names = keys_read_by(recipe) if isinstance(recipe, recipes.HotConfig) else [name]
        self._declare(client, kind, [to_text(to_bytes(one)) for one in names if one])

    def on_register(self, registry: recipes.Registry, /, service: str, *_: object, **__: object) -> None:
        self._declare(registry._client, "service", [service])

    def on_member(self, _: object, client: Any, keys: TopicKeys, group: str, *__: object, **___: object) -> None:
        self._uses(client).add(RecipeUse("subscribe", keys.name, group))

    def on_prefix_subscriber(self, _: object, client: Any, prefix: str, **__: object) -> None:
        # If a service has created the subscriber, the service's own declaration must cover it.
        if not _library_stack():
            self._uses(client).add(RecipeUse("broadcast", prefix, is_prefix=True))

    def on_publish(self, service: BaseService[Any], _: object, topic: str, *__: object, **___: object) -> None:
        self._role(service).uses[service._runtime.client.namespace].add(RecipeUse("publish", topic))

    def on_relay(self, transfer: Transfer, topic: str, *_: object) -> None:
        self._uses(transfer._client).add(RecipeUse("publish", topic))

    def on_relay_limits(self, limits: CurrentLimits, topic: str, *_: object) -> None:
        self._uses(limits._service._runtime.client).add(RecipeUse("publish", topic))

    def on_request(self, channel: Channel, path: bytes, message: bytes, *_: object, **__: object) -> None:
        self._request(channel, _needs(path.rpartition(b"/")[2].decode(), message))

    def on_watch(self, hub: WatchHub, spec: Any, *_: object, **__: object) -> None:
        self._request(hub._channel, [Need("read", spec.key, spec.range_end)])

    def add_declarations_of_services(self) -> None:
        """Add what ``grant-service`` finds. Tests also edit the settings that their service reads."""
        for owner, role in list(self.roles.items()):
            if isinstance(owner, BaseService):
                uses = recipe_uses(owner)
                editors = [use._replace(kind="config-editor") for use in uses if use.kind == "config"]
                role.uses[owner._runtime.client.namespace].update(uses, editors)

    def _role(self, owner: object) -> Role:
        return self.roles.setdefault(owner, Role(_declared.setdefault(owner, defaultdict(set))))

    def _uses(self, client: Any) -> set[RecipeUse]:
        return self._role(_owner(client._core.channel)).uses[client.namespace]

    def _declare(self, client: Any, kind: str, names: Iterable[str]) -> None:
        # Record only the recipes that the application creates, because a recipe must not rely on the grants of those
        # that it is built from. A discovery view always counts, since the application has named its service.
        is_part = any(not function.startswith("recipes.ctl.") for function in _library_stack())
        if kind == "discovery" or not is_part:
            self._uses(client).update(RecipeUse(kind, name) for name in names)

    def _request(self, channel: Channel, needs: Iterable[Need]) -> None:
        if stack := _library_stack(skips_wrappers=True):
            self._role(_owner(channel)).requests.add((tuple(needs), stack))


def _library_stack(*, skips_wrappers: bool = False) -> Stack:
    """Return the recipes' functions on the call stack, up to the test's code.

    Args:
        skips_wrappers: Look past test code that wraps the client's requests, such as an interceptor.
    """
    found: list[str] = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if module.startswith("recipes.") and not module.startswith(_PLUMBING):
            found.append(f"{module}:{frame.f_code.co_qualname}")
        elif module.startswith("tests.") and module != __name__ and (found or not skips_wrappers):
            break
    return tuple(found)


def _owner(channel: Channel) -> object:
    """Return the service that a channel belongs to, or else the channel."""
    for service in list(_services):
        if any(core.channel is channel for core in list(service._connection._cores._cores.values())):
            return service
    return channel


def _observe(patch: pytest.MonkeyPatch, owner: type, method: str, observe: Callable[..., None]) -> None:
    """Call ``observe`` with the arguments of each call: after a plain method has returned, or before an async one."""
    original = getattr(owner, method)

    def after(*args: Any, **options: Any) -> Any:
        result = original(*args, **options)
        observe(*args, **options)
        return result

    async def before(*args: Any, **options: Any) -> Any:
        observe(*args, **options)
        return await original(*args, **options)

    observed = wraps(original)(before if inspect.iscoroutinefunction(original) else after)
    # Some tests change the defaults in place.
    observed.__kwdefaults__ = original.__kwdefaults__
    patch.setattr(owner, method, observed)
