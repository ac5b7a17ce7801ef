"""Conversion of keys and ranges to their wire form: namespaced bytes and half-open ranges.

String keys are UTF-8. Invalid bytes are decoded with surrogate escapes, so every key round-trips.
"""

from __future__ import annotations

from kvserver.proto.conventions import EVERY_KEY, prefix_end


def to_bytes(text: str | bytes) -> bytes:
    """Return a key or value as bytes.

    >>> to_bytes("é"), to_bytes(b"x")
    (b'\\xc3\\xa9', b'x')
    """
    if isinstance(text, str):
        return text.encode("utf-8", "surrogateescape")
    if isinstance(text, bytes):
        return text
    if isinstance(text, bytearray | memoryview):
        return bytes(text)
    raise TypeError(
        f"a key or value must be str or bytes, not {type(text).__name__}; for other data use json.dumps(...)"
    )


def to_text(raw: bytes) -> str:
    """Return a key as text; the inverse of :func:`to_bytes`."""
    return raw.decode("utf-8", "surrogateescape")


def resolve(
    namespace: bytes,
    key: str | bytes,
    *,
    prefix: bool = False,
    range_end: str | bytes | None = None,
    from_key: bool = False,
) -> tuple[bytes, bytes]:
    """Return the absolute ``(key, range_end)``; the end is empty for a single key.

    Args:
        namespace: The client's key prefix.
        key: The key, the prefix, or the start of the range.
        prefix: Match all keys that start with ``key``; an empty key matches the whole namespace.
        range_end: The exclusive end of the range.
        from_key: Match all keys greater than or equal to ``key``.

    Raises:
        ValueError: more than one range option is given, or a single key is empty.

    >>> resolve(b"app/", "k", prefix=True)
    (b'app/k', b'app/l')
    """
    raw = to_bytes(key)
    if prefix + from_key + (range_end is not None) > 1:
        raise ValueError("pass only one of prefix, from_key, range_end")
    if prefix:
        start = namespace + raw
        return (start, prefix_end(start)) if start else (EVERY_KEY, EVERY_KEY)
    if from_key:
        start = namespace + raw
        return start or EVERY_KEY, prefix_end(namespace) if namespace else EVERY_KEY
    if range_end is not None:
        end = to_bytes(range_end)
        if end == EVERY_KEY:
            return namespace + raw or EVERY_KEY, prefix_end(namespace) if namespace else EVERY_KEY
        return namespace + raw or EVERY_KEY, namespace + end
    if not raw:
        raise ValueError("the key is empty: pass a key, or prefix=True for all keys")
    return namespace + raw, b""
