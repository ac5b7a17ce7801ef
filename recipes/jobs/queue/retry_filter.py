"""``retry_on``: which exceptions of a task are retried."""

from __future__ import annotations


class RetryFilter:
    """Returns whether an exception is retried. An exception group is, if all its members are.

    Raises:
        TypeError: ``retry_on`` is not what an ``except`` clause takes.

    >>> is_retried = RetryFilter(OSError)
    >>> is_retried(ConnectionError()), is_retried(ExceptionGroup("", [TimeoutError(), KeyError()]))
    (True, False)
    """

    def __init__(self, retry_on: type[Exception] | tuple[type[Exception], ...]) -> None:
        self._types = tuple(retry_on) if isinstance(retry_on, tuple | list) else (retry_on,)
        if not all(isinstance(kind, type) and issubclass(kind, Exception) for kind in self._types):
            raise TypeError(f"retry_on={retry_on!r}: expected subclasses of Exception, such as (OSError, KeyError)")

    def __call__(self, error: Exception) -> bool:
        if isinstance(error, self._types):
            return True
        return isinstance(error, ExceptionGroup) and all(self(inner) for inner in error.exceptions)
