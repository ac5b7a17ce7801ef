"""Fast HPACK decoding for gRPC header blocks.

A block's meaning depends on the connection's dynamic table, which ``hpack`` maintains. There are three decoding paths,
fastest first:

1. **Identical bytes.** A block that neither inserts nor resizes keeps its meaning until the table changes, so results
   are cached by block bytes (in the caller's ``blocks`` dict, which this module clears when the table changes).
2. **The same fields in different bytes.** Some clients (grpc-go, node) index a new ``grpc-timeout`` with each call,
   which shifts the index of every other field, so no block ever repeats. :meth:`HeaderDecoder.walk` decodes such blocks
   field by field against ``hpack``'s table, and the fields other than the timeout are the cache key. If all of those
   are indexed, even the walk is skipped: :meth:`HeaderDecoder.recall` maps the indices to stable insertion numbers with
   one ``bytes.translate`` and looks up the result.
3. **Everything else**: ``hpack.Decoder``. The walk falls back to it mid-block on anything unusual, which is sound
   because fields share no state except the table.

Invariants: only ``hpack``'s own methods change the table; every change clears ``blocks``; ``_inserted`` counts
insertions, and any uncounted change clears ``_shapes``.

Not here: streams, frames and sockets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, MutableMapping
from typing import Generic, TypeVar

from hpack import Decoder, HPACKDecodingError, HPACKError, OversizedHeaderListError
from hpack.huffman_table import (
    HUFFMAN_COMPLETE,
    HUFFMAN_EMIT_SYMBOL,
    HUFFMAN_FAIL,
    HUFFMAN_TABLE,
    decode_huffman,
)
from hpack.table import HeaderTable

from kvserver.wire.errors import PeerFaultError
from kvserver.wire.frames import ErrorCode

Field = tuple[bytes, bytes]

_Value = TypeVar("_Value")

TIMEOUT = b"grpc-timeout"

_STATIC: tuple[Field, ...] = tuple(HeaderTable.STATIC_TABLE)
_WALK_BYTES_MAX = 1024

_INDEXED = bytes(range(0x81, 0xFF))
"""The encodings of one-byte indexed fields: indices 1 to 126."""

_SAME = bytes(range(256))
_DESCENDING = bytes(range(127, -1, -1)) * 2
_SHIFTS = [_SAME[:0xBE] + _DESCENDING[127 - shift : 192 - shift] + _SAME[0xFF:] for shift in range(128)]
"""Translation tables, by insertion count modulo 128. Each maps a one-byte dynamic index to its insertion number modulo
128, which cannot collide with a static index.
"""

_SHAPES_INSERTIONS_MAX = 60
"""The shape cache is cleared after this many insertions, before numbers modulo 128 become ambiguous."""

_SHAPES_MAX = 256
"""The number of cached shapes. A client can send any number of shapes without an insertion."""

_SHAPE_TABLE_BYTES_MIN = 512
"""The smallest dynamic table for which shapes are cached. A smaller table may evict an entry immediately."""

_OWN_LITERAL = b"\x00\x0cgrpc-timeout"

_huffman_known: dict[bytes, bytes] = {}
_HUFFMAN_KNOWN_MAX = 4096


class _FallBack(Exception):  # noqa: N818 - not an error
    """The walk reached a field that hpack must decode."""


def _huffman(data: bytes) -> bytes:
    """Decode a Huffman-coded string; short ones are cached, since names repeat."""
    value = _huffman_known.get(data)
    if value is None:
        value = decode_huffman(data)
        if len(data) <= 32:
            if len(_huffman_known) >= _HUFFMAN_KNOWN_MAX:
                _huffman_known.clear()
            _huffman_known[data] = value
    return value


class HeaderDecoder(Generic[_Value]):
    """Decodes the header blocks of one direction of one connection.

    Args:
        list_bytes_max: a decoded header list above this size (RFC 9113 10.5.1) is a connection error.
        blocks: a cache by block bytes, cleared whenever the dynamic table changes.
    """

    __slots__ = (
        "_blocks",
        "_decoder",
        "_entries",
        "_inserted",
        "_list_bytes_max",
        "_shape",
        "_shapes",
        "_shapes_since",
        "_table",
    )

    def __init__(self, list_bytes_max: int, blocks: MutableMapping[bytes, _Value]) -> None:
        self._decoder = Decoder(max_header_list_size=list_bytes_max)
        self._table: HeaderTable = self._decoder.header_table
        self._entries: deque[Field] = self._table.dynamic_entries
        self._list_bytes_max = list_bytes_max
        self._blocks = blocks
        self._inserted = 0
        # This cache is keyed by a header block's *shape*: the table entries that the block refers to, each identified
        # by its insertion number (see `recall`). Each value holds the decoded result, and the insertion number of the
        # oldest entry in the shape.
        self._shapes: dict[bytes | tuple[bytes, bytes], tuple[_Value, int]] = {}
        self._shapes_since = 0
        # This is the shape and the oldest insertion number of the last block that missed the cache.
        self._shape: tuple[bytes | tuple[bytes, bytes], int] | None = None

    def decode(self, block: bytes) -> tuple[list[Field], bool]:
        """Decode a whole block.

        Returns:
            The fields, and whether the table is unchanged (so that the block can be cached).

        Raises:
            PeerFaultError: the block is invalid or too large; the table is unusable afterwards.
        """
        table = self._table
        entries = self._entries
        before = (entries[0] if entries else None, len(entries), table.maxsize)
        fields = self._decode(block)
        unchanged = (
            len(entries) == before[1] and table.maxsize == before[2] and (not entries or entries[0] is before[0])
        )
        if not unchanged:
            self._blocks.clear()
            self._shapes.clear()
            self._shape = None
        return fields, unchanged

    def _decode(self, block: bytes) -> list[Field]:
        try:
            decoded: Iterable[Field] = self._decoder.decode(block, raw=True)
        except OversizedHeaderListError as error:
            raise PeerFaultError(ErrorCode.ENHANCE_YOUR_CALM, str(error)) from None
        except (HPACKError, ValueError, IndexError) as error:
            raise PeerFaultError(ErrorCode.COMPRESSION_ERROR, f"header block: {error}") from None
        return [(bytes(field[0]), bytes(field[1])) for field in decoded]

    def walk(self, block: bytes) -> tuple[tuple[Field, ...], bytes | None, bool] | None:
        """Decode a typical block: the fast path for a changing ``grpc-timeout``. Hot path: "varying timeout".

        Returns:
            The fields without the literal ``grpc-timeout``, the timeout's value if any, and whether the table is
            unchanged; or ``None``, without side effects, if the block does not qualify. The list size is not checked:
            the caller uses :meth:`check_size` on lists it has not seen before.

        Raises:
            PeerFaultError: see :meth:`decode`.
        """
        size = len(block)
        if size > _WALK_BYTES_MAX or not size or block[0] & 0xE0 == 0x20:
            return None
        entries = self._entries
        fields: list[Field] = []
        append = fields.append
        timeout: bytes | None = None
        unchanged = True
        position = 0
        try:
            while position < size:
                byte = block[position]
                if byte >= 0x80:
                    if 0x80 < byte < 0xBE:
                        append(_STATIC[byte - 0x81])
                    elif 0xBE <= byte < 0xFF:
                        append(entries[byte - 0xBE])
                    elif byte == 0x80:
                        raise _FallBack
                    else:
                        position += 1
                        second = block[position]
                        if second >= 0x80:
                            position -= 1
                            raise _FallBack
                        # The HPACK index is 127 + second, and the dynamic table starts at index 62.
                        append(entries[second + 65])
                    position += 1
                    continue
                # This byte starts a table size update. That is unusual after a field, so leave it to the `hpack`
                # library.
                if 0x20 <= byte < 0x40:
                    raise _FallBack
                start = position
                index = byte & 0x3F if byte >= 0x40 else byte & 0x0F
                position += 1
                if index == 0:
                    length = block[position]
                    position += 1
                    if length & 0x7F == 0x7F:
                        position = start
                        raise _FallBack
                    end = position + (length & 0x7F)
                    name = block[position:end]
                    if length & 0x80:
                        name = _huffman(name)
                    position = end
                else:
                    if index == (0x3F if byte >= 0x40 else 0x0F):
                        second = block[position]
                        if second >= 0x80:
                            position = start
                            raise _FallBack
                        index += second
                        position += 1
                    name = _STATIC[index - 1][0] if index < 62 else entries[index - 62][0]
                length = block[position]
                position += 1
                if length & 0x7F == 0x7F:
                    position = start
                    raise _FallBack
                end = position + (length & 0x7F)
                if end > size:
                    raise PeerFaultError(ErrorCode.COMPRESSION_ERROR, "header block: truncated")
                value = block[position:end]
                position = end
                if length & 0x80:
                    value = decode_value(value) if name == TIMEOUT else _huffman(value)
                if byte >= 0x40:
                    if unchanged:
                        unchanged = False
                        self._blocks.clear()
                    self._table.add(name, value)
                    self._inserted += 1
                    # If the field was too large for the dynamic table, the table has been emptied, and the cached
                    # shapes are invalid.
                    if not entries or entries[0][1] is not value:
                        self._shapes.clear()
                        self._shape = None
                if name == TIMEOUT:
                    timeout = value
                else:
                    append((name, value))
        except _FallBack:
            rest = block[position:]
            if rest[0] & 0xE0 == 0x20:
                raise PeerFaultError(ErrorCode.COMPRESSION_ERROR, "header block: late table size update") from None
            more, kept = self.decode(rest)
            fields += more
            unchanged = unchanged and kept
        except (HPACKError, IndexError) as error:
            raise PeerFaultError(ErrorCode.COMPRESSION_ERROR, f"header block: {error}") from None
        return tuple(fields), timeout, unchanged

    def recall(self, block: bytes) -> tuple[_Value, bytes, bool] | None:
        """Return the cached result for this block's shape, its ``grpc-timeout``, and whether the table is unchanged.

        Hot path: "varying timeout".

        A shape is a literal ``grpc-timeout`` surrounded by one-byte fields. On a miss, this returns ``None`` and leaves
        the table unchanged; decode the block another way and pass the result to :meth:`remember`.
        """
        self._shape = None
        size = len(block)
        start = size - len(block.lstrip(_INDEXED))
        entries = self._entries
        if start == size or size > _WALK_BYTES_MAX or self._table.maxsize < _SHAPE_TABLE_BYTES_MIN:
            return None
        byte = block[start]
        position = start + 1
        try:
            if byte == 0:
                if not block.startswith(_OWN_LITERAL, start):
                    return None
                position = start + 14
            else:
                if 0x20 <= byte < 0x40:
                    return None
                if byte >= 0x40:
                    index = byte & 0x3F
                    full = 0x3F
                else:
                    index = byte & 0x0F
                    full = index
                    # An index below 15 names a header of the static table, which is never grpc-timeout.
                    if index != 0x0F:
                        return None
                if index == full:
                    index += block[position]
                    position += 1
                    if index >= full + 0x80:
                        return None
                if index < 62 or entries[index - 62][0] != TIMEOUT:
                    return None
            length = block[position]
            position += 1
            end = position + (length & 0x7F)
            if end > size or length & 0x7F == 0x7F:
                return None
            value = block[position:end]
            if length & 0x80:
                value = decode_value(value)
        except (IndexError, HPACKError):
            return None
        inserted = self._inserted
        if inserted - self._shapes_since >= _SHAPES_INSERTIONS_MAX:
            self._shapes.clear()
            self._shapes_since = inserted
        prefix = block[:start]
        before = prefix.translate(_SHIFTS[inserted & 127])
        key: bytes | tuple[bytes, bytes] = before
        indexed = byte >= 0x40
        if end < size:
            suffix = block[end:]
            if suffix.lstrip(_INDEXED):
                return None
            key = (before, suffix.translate(_SHIFTS[inserted + indexed & 127]))
            # Inserting the timeout field into the table can evict old entries that the later fields refer to. So use
            # the cache only if those entries are at least `margin` table positions away from eviction.
            margin = 8
        else:
            suffix = b""
            margin = 0
        known = self._shapes.get(key)
        if known is None:
            oldest = inserted - (max(prefix + suffix, default=0xBD) - 0xBE)
            self._shape = (key, oldest)
            return None
        if inserted - known[1] + margin >= len(entries) and known[1] <= inserted:
            return None
        if indexed:
            if self._blocks:
                self._blocks.clear()
            self._table.add(TIMEOUT, value)
            self._inserted = inserted + 1
        return known[0], value, not indexed

    def remember(self, value: _Value) -> None:
        """Cache the result for the block last passed to :meth:`recall`."""
        if self._shape is not None:
            if len(self._shapes) >= _SHAPES_MAX:
                self._shapes.clear()
            self._shapes[self._shape[0]] = (value, self._shape[1])
            self._shape = None

    def check_size(self, fields: Iterable[Field]) -> int:
        """Return the size of a header list, counted as RFC 9113 10.5.1 does.

        Raises:
            PeerFaultError: the list is above the limit.
        """
        total = sum(len(name) + len(value) + 32 for name, value in fields)
        if total > self._list_bytes_max:
            raise PeerFaultError(
                ErrorCode.ENHANCE_YOUR_CALM, f"A header list larger than {self._list_bytes_max} has been received"
            )
        return total


_value_steps: dict[int, tuple[int, bytes]] = {}
_value_ends: dict[int, bool] = {0: True}


def _value_step(key: int) -> tuple[int, bytes]:
    """Cache and return one byte's transition in ``hpack``'s nibble automaton: (next state << 8, output)."""
    state = key >> 8
    output = b""
    flags = 0
    for nibble in ((key & 0xFF) >> 4, key & 0x0F):
        state, flags, symbol = HUFFMAN_TABLE[state * 16 + nibble]
        if flags & HUFFMAN_FAIL:
            raise HPACKDecodingError("Invalid Huffman string")
        if flags & HUFFMAN_EMIT_SYMBOL:
            output += bytes((symbol,))
    _value_ends[state << 8] = bool(flags & HUFFMAN_COMPLETE)
    step = (state << 8, output)
    _value_steps[key] = step
    return step


def decode_value(data: bytes) -> bytes:
    """Decode a non-repeating Huffman-coded value with one dict lookup per byte, built lazily from ``hpack``'s table.

    Raises:
        HPACKDecodingError: the Huffman code is invalid.
    """
    state = 0
    output = b""
    steps = _value_steps
    for byte in data:
        step = steps.get(state | byte)
        if step is None:
            step = _value_step(state | byte)
        state = step[0]
        output += step[1]
    if not _value_ends[state]:
        raise HPACKDecodingError("Incomplete Huffman string")
    return output
