"""Exit codes, and the exception that carries one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

EXIT_SUCCESS = 0
EXIT_ERROR = 1
EXIT_BAD_CONNECTION = 2
EXIT_INVALID_INPUT = 3
"""Invalid input on stdin (txn, watch)."""
EXIT_BAD_FEATURE = 4
"""A known flag has an unsupported value."""
EXIT_INTERRUPTED = 5
EXIT_NOT_FREE = 75
"""``EX_TEMPFAIL``, for ``--try`` and ``--timeout``: lets a script distinguish contention from failure."""
EXIT_BAD_ARGS = 128


class CommandError(Exception):
    """Aborts the command with an exit code, and prints ``Error: <text>`` to stderr.

    Args:
        code: The exit code.
        text: The error message, or None to print nothing.
        more: Further lines of the message. A line break within a line is escaped, because it may be part of a name.
    """

    def __init__(self, code: int, text: str | None, *more: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.more = more


def bad_args(text: str, *more: str) -> CommandError:
    """Return the error for invalid arguments."""
    return CommandError(EXIT_BAD_ARGS, text, *more)


@contextmanager
def as_command_error(code: int, *kinds: type[Exception]) -> Iterator[None]:
    """Turn an error of one of these kinds into a ``CommandError`` with the same message."""
    try:
        yield
    except kinds as error:
        raise CommandError(code, str(error)) from None
