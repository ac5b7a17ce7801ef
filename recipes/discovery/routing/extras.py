"""The error for an integration whose library is not installed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def requires_extra(extra: str) -> Iterator[None]:
    """Make a failed import in the block name the extra that installs the library."""
    try:
        yield
    except ModuleNotFoundError as error:
        message = f"this integration needs the module {error.name}: install the extra [{extra}]"
        raise ModuleNotFoundError(message, name=error.name) from error
