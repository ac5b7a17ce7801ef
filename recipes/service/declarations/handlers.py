"""The steps that all kinds of declarations share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from recipes.service.declarations.handler_invocation import Invoker
from recipes.service.handlers.around_hooks import CallKind
from recipes.service.handlers.handler_signature import HandlerSignature
from recipes.service.runtime import Runtime


def check_handler(runtime: Runtime, signature: HandlerSignature) -> None:
    """Raise ``TypeError`` if the service cannot run such a function."""
    if runtime.is_blocking and signature.is_async:
        raise TypeError(f"{signature.label} is async: use a plain def, or import Service from recipes")


def name_of(runtime: Runtime, function: Callable[..., object], signature: HandlerSignature, name: str | None) -> str:
    """Return the name of a task or a cron job."""
    if name is not None:
        return name
    if not getattr(function, "__name__", "").isidentifier():
        raise ValueError(f"{signature.label}: the function has no stable name; give name=")
    return f"{runtime.name}.{function.__name__}"


def invoker(
    runtime: Runtime, function: Callable[..., Any], signature: HandlerSignature, kind: CallKind | None, name: str
) -> Invoker:
    """Return how to call a handler. The service's hooks wrap it, unless ``kind`` is None."""
    check_handler(runtime, signature)
    if kind is not None:
        runtime.hooks.admit(signature)
    return Invoker(function, signature, runtime, kind, name)


def dead_letter_hook(
    runtime: Runtime, function: Callable[[Any], object] | None, name: str
) -> Callable[[object], Awaitable[object]] | None:
    """Return an ``on_dead_letter`` function that runs as handlers do."""
    if function is None:
        return None
    signature = HandlerSignature(function, "on_dead_letter")
    try:
        signature.public.bind(None)
    except TypeError:
        raise TypeError(f"on_dead_letter={function!r}: declare one parameter for the dead letter") from None
    invoke = invoker(runtime, function, signature, "dead_letter", name)
    return invoke.handler(lambda letter: signature.public.bind(letter).arguments, is_context=False)
