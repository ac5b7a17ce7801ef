"""Key ranges as the protocol writes them."""

from __future__ import annotations

from kvserver.proto.conventions import EVERY_KEY, prefix_end


def resolve(key: bytes, end: bytes | None, *, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return key and end of the range that a command line names.

    Args:
        key: The first argument.
        end: The second, if there is one.
        prefix: ``--prefix``.
        from_key: ``--from-key``.
    """
    if end is not None:
        return key, end
    if prefix:
        return (key, prefix_end(key)) if key else (EVERY_KEY, EVERY_KEY)
    if from_key:
        return key or EVERY_KEY, EVERY_KEY
    return key, b""
