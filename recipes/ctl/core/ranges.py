"""Converts command-line arguments to the protocol's key ranges."""

from __future__ import annotations

from kvserver.proto.conventions import EVERY_KEY, prefix_end


def resolve(key: bytes, end: bytes | None, *, prefix: bool, from_key: bool) -> tuple[bytes, bytes]:
    """Return the key and range end that a command line specifies.

    Args:
        key: The first argument.
        end: The second argument, if any.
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
