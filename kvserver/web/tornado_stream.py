"""The Tornado stream of the client port and the peer port."""

from __future__ import annotations

from copy import copy
from typing import Any

from tornado.iostream import IOStream


class TornadoStream(IOStream):
    """An ``IOStream`` that is freed by reference counting, even after a socket error."""

    def close(self, exc_info: Any = False) -> None:
        """Close the stream. It stores a copy of the error, because the original's traceback refers to the stream."""
        super().close(copy(exc_info) if isinstance(exc_info, BaseException) else exc_info)
