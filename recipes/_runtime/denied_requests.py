"""Lets code continue without the result of a request that the user's role does not permit."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Self, TypeVar

from kvserver.errors import Code
from recipes.errors import ClientError

T = TypeVar("T")


class IfPermitted:
    """A ``with`` block that ends at its first denied request, without an exception. Other errors propagate.

    Args:
        kind: The class of a failed request's error, which has a ``code``.

    Attributes:
        denial: The text of the error that ended the block, or "" if no request was denied.
    """

    def __init__(self, kind: type[Exception] = ClientError) -> None:
        self._kind = kind
        self.denial = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        is_denied = isinstance(error, self._kind) and getattr(error, "code", None) == Code.PERMISSION_DENIED
        if is_denied:
            # Store only the error's text. Storing the error would create a reference cycle, because its traceback
            # refers to the caller's frame, which refers to this object.
            self.denial = str(error)
        return is_denied


async def if_permitted(request: Awaitable[T], default: T) -> T:
    """Return the result of a request, or ``default`` if the request is denied."""
    with IfPermitted():
        return await request
    return default
