"""``@svc.around`` and ``svc.resource``: application code around each handler, and around all of them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, TypeVar

from recipes.service.app_resources import AppResource
from recipes.service.around_hooks import HandlerCall
from recipes.service.core import ServiceCore

Hook = TypeVar("Hook", bound=Callable[[HandlerCall], Iterator[object] | AsyncIterator[object]])
Source = TypeVar("Source", bound=AbstractContextManager[Any] | AbstractAsyncContextManager[Any] | Callable[[], object])


class HookDeclarations(ServiceCore):
    """Declares hooks and resources."""

    def around(self, hook: Hook, /) -> Hook:
        """Wrap each call of a task, subscription, cron job, leader or ``on_dead_letter`` function in a hook.

        The hook takes a :class:`~recipes.HandlerCall` and yields once. The handler runs at the ``yield``, on the same
        thread or in the same task, and its exception is raised there. What the hook raises or catches decides the
        outcome: an error after the ``yield`` fails the attempt. The first hook declared is the outermost.

        A plain hook wraps both kinds of handler; around an async one it runs on the event loop, and must not block. An
        async hook requires that all handlers are async.

        ::

            @svc.around
            def in_app_context(call):
                with app.app_context():
                    yield
        """
        self._runtime.check_not_running("around")
        self._runtime.hooks.add(hook, allow_async=not self._is_blocking)
        return hook

    def resource(self, resource: Source, /) -> Source:
        """Enter a context manager at each start, before the handlers, and leave it after the last one has ended.

        Resources are entered in the order of their declaration, after the settings are loaded and also with
        ``workers=False``. If one fails, the start raises its error. A plain one is entered and left on one thread of
        its own. Handlers do not see the context variables that a resource sets: use :meth:`around` for those.

        Args:
            resource: A context manager, which may be async in an async service. If it cannot be entered twice and the
                service starts again, as in tests, pass a function that returns one, or a function that yields once.

        Returns:
            The argument: ``pool = svc.resource(ConnectionPool(...))``.
        """
        self._runtime.check_not_running("resource")
        declared = AppResource(resource, allow_async=not self._is_blocking)
        resources = self._runtime.app_resources
        for position, earlier in enumerate(resources):
            if declared.site.repeats(earlier.site):  # a second import of its module
                resources[position] = declared
                return resource
        resources.append(declared)
        return resource
