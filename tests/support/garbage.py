"""Finds what the server leaves to the garbage collector, and what it keeps of closed connections."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from tests.support.waiting import eventually

_SERVER_PACKAGES = ("kvserver.", "tornado.")


@contextmanager
def collector_off() -> Iterator[None]:
    """Turn the garbage collector off, and hide the objects that exist now from it and from ``gc.get_objects``."""
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
        gc.enable()


def garbage() -> set[str]:
    """Free the objects that only the collector can free, and name the server's objects and frames among them."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    names = {_name_of(item) for item in gc.garbage}
    gc.garbage.clear()
    gc.collect()
    return {name for name in names if name.startswith(_SERVER_PACKAGES)}


def _name_of(item: object) -> str:
    if isinstance(item, FrameType):
        return f"{item.f_globals.get('__name__')}.{item.f_code.co_qualname}"
    return f"{type(item).__module__}.{type(item).__name__}"


async def garbage_left_by(*classes: type) -> set[str]:
    """Wait until no new instance of these classes is in use, and return the garbage. Needs :func:`collector_off`."""
    found: set[str] = set()
    in_use: set[str] = set()

    def are_gone() -> bool:
        found.update(garbage())
        in_use.clear()
        in_use.update(_name_of(item) for item in gc.get_objects() if issubclass(type(item), classes))
        return not in_use

    # Yield once, because the callback that woke this task may still refer to an exception.
    await asyncio.sleep(0)
    try:
        await eventually(are_gone)
    except AssertionError:
        raise AssertionError(f"still in use: {sorted(in_use)}") from None
    return found
