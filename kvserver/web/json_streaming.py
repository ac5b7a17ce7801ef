"""Encodes large messages as JSON in slices, yielding to the event loop in between.

Neither the message nor its JSON is ever held as one object: parsing or copying 10 MB blocks the loop for many
milliseconds. A serialized message is a sequence of fields, and any run of whole fields is a message of the same type.
So runs of ``JSON_SLICE_BYTES`` are parsed and encoded one at a time, and larger fields are split recursively.

Not here: the JSON encoding of fields (``jsonpb``).
"""

from __future__ import annotations

import asyncio
import time
from binascii import b2a_base64
from collections import deque
from collections.abc import Callable, Generator, Sequence
from math import inf

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError

from kvserver import limits
from kvserver.proto.fields import is_repeated
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.web.jsonpb import Codec, codec_of
from kvserver.web.time_slices import TimeSlices

Slices = Generator[None, None, list[bytes]]
"""A generator that yields after each slice and returns the JSON in parts."""

_VARINT = 0
_LENGTH_DELIMITED = 2
"""The only wire types that etcd's messages use."""


class Conversion:
    """Runs a sliced conversion on the event loop.

    Args:
        slices: the conversion.
        done: called with the JSON parts, or with the exception.
        time_slices: bounds the time of all conversions together.
    """

    def __init__(
        self, slices: Slices, done: Callable[[list[bytes] | Exception], None], time_slices: TimeSlices
    ) -> None:
        self._slices: Slices | None = slices
        self._done = done
        self._paused_at = inf
        self._time_slices = time_slices

    def run(self) -> None:
        """Run for one time slice when there is time, and continue in the next loop iteration if unfinished."""
        self._time_slices.submit(self._advance)

    def _advance(self) -> None:
        slices = self._slices
        # There are no slices left if the conversion was cancelled.
        if slices is None:
            return
        now = time.monotonic()
        # Run for a quarter of the time that other work has used since the last slice, so that a large response still
        # makes progress on a busy event loop.
        share = (now - self._paused_at) / 4
        until = now + min(max(share, limits.JSON_SLICE_SECONDS_MIN), limits.JSON_SLICE_SECONDS_MAX)
        try:
            next(slices)
            while time.monotonic() < until:
                next(slices)
        except StopIteration as stop:
            self._done(stop.value)
        except Exception as error:
            self._done(error)
        else:
            self._paused_at = time.monotonic()
            self.run_soon()

    def run_soon(self) -> None:
        """Schedule the conversion for the next loop iteration."""
        asyncio.get_running_loop().call_soon(self.run)

    def cancel(self) -> None:
        """Cancel the conversion; ``done`` will not be called."""
        self._slices = None


def has_few_values(codec: Codec, message: bytes) -> bool:
    """Return whether a message larger than a slice has so few values that it encodes within one."""
    if len(message) > limits.JSON_WHOLE_BYTES_MAX:
        return False
    left = limits.JSON_WHOLE_FIELDS_MAX
    # The loop below does not look inside fields of up to `small` bytes. Even the maximum number of such fields fills at
    # most one slice.
    small = limits.JSON_SLICE_BYTES // left
    unread: list[tuple[Descriptor, int, int]] = [(codec.descriptor, 0, len(message))]
    try:
        for descriptor, position, end in unread:
            while position < end:
                if not left:
                    return False
                left -= 1
                number, start, position = _field_at(message, position)
                if position - start > small:
                    inner = descriptor.fields_by_number[number].message_type
                    if inner is not None and inner is not KeyValue.DESCRIPTOR:
                        unread.append((inner, start, position))
    except (LookupError, DecodeError):
        # The message is malformed. Converting it will report the error.
        return False
    return True


def json_slices(codec: Codec, parts: Sequence[bytes]) -> Slices:
    """Return a sliced equivalent of ``codec.to_json`` for a message split into arbitrary parts."""
    return _message(codec, _Reader(parts), sum(map(len, parts)))


class _Reader:
    """Reads from a sequence of byte strings, copying little more than requested."""

    def __init__(self, parts: Sequence[bytes]) -> None:
        self._parts: deque[bytes | memoryview] = deque(parts)

    def read(self, size: int) -> bytes:
        taken = []
        while size > 0:
            if not self._parts:
                raise DecodeError("the message is truncated")
            part = self._parts.popleft()
            if len(part) > size:
                view = memoryview(part)
                self._parts.appendleft(view[size:])
                part = view[:size]
            taken.append(part)
            size -= len(part)
        return b"".join(taken)

    def unread(self, data: bytes) -> None:
        self._parts.appendleft(data)


def _message(codec: Codec, reader: _Reader, size: int) -> Slices:
    """Encode the next ``size`` bytes as a JSON object."""
    # This maps each field's name to its encoded values, each of which is preceded by a comma.
    written: dict[str, list[bytes]] = {}

    def keep(name: str, pieces: list[bytes]) -> None:
        if is_repeated(codec.descriptor.fields_by_name[name]):
            written.setdefault(name, []).extend((b",", *pieces))
        else:
            written[name] = [b",", *pieces]

    while size > 0:
        window = reader.read(min(size, limits.JSON_SLICE_BYTES))
        end = size if len(window) == size else _end_of_whole_fields(window)
        if end:
            reader.unread(window[end:])
            for name, values in codec.values(window[:end]):
                keep(name, [values])
        else:
            number, start, end = _field_at(window, 0)
            reader.unread(window[start:])
            field = codec.descriptor.fields_by_number[number]
            if field.message_type is not None:
                keep(field.name, (yield from _message(codec_of(field.message_type), reader, end - start)))
            elif field.type == FieldDescriptor.TYPE_BYTES:
                keep(field.name, (yield from _base64(reader, end - start)))
            else:
                for name, values in codec.values(window[:start] + reader.read(end - start)):
                    keep(name, [values])
        size -= end
        yield
    pieces = [b"{"]
    for field in codec.descriptor.fields:
        if field.name in written:
            opening, closing = (b"[", b"]") if is_repeated(field) else (b"", b"")
            pieces.append(b'%b"%b":%b' % (b"," if len(pieces) > 1 else b"", field.name.encode(), opening))
            pieces += written[field.name][1:]
            pieces.append(closing)
    pieces.append(b"}")
    return pieces


def _base64(reader: _Reader, size: int) -> Slices:
    """Encode the next ``size`` bytes as a base64 string."""
    # The step is a multiple of three bytes, so that only the last base64 piece has padding.
    step = 3 * limits.JSON_SLICE_BYTES
    pieces = [b'"']
    for left in range(size, 0, -step):
        pieces.append(b2a_base64(reader.read(min(left, step)), newline=False))
        yield
    pieces.append(b'"')
    return pieces


def _end_of_whole_fields(data: bytes) -> int:
    """Return the end offset of the last complete field. Hot path: one iteration per key of a large response."""
    size = len(data)
    start = 0
    end = 0
    try:
        while end <= size:
            start = end
            length = data[start + 1]
            if data[start] & 0x87 != _LENGTH_DELIMITED:
                end = _field_at(data, start)[2]
            elif length < 0x80:
                end = start + 2 + length
            else:
                length, end = _varint_at(data, start + 1)
                end += length
    except IndexError:
        # The data ends inside this field's length prefix, so the field is incomplete.
        pass
    return start


def _field_at(data: bytes, position: int) -> tuple[int, int, int]:
    """Return a field's number and the start and end offsets of its content."""
    tag, position = _varint_at(data, position)
    value, behind = _varint_at(data, position)
    if tag & 7 == _LENGTH_DELIMITED:
        return tag >> 3, behind, behind + value
    if tag & 7 == _VARINT:
        return tag >> 3, position, behind
    raise DecodeError(f"unexpected wire type {tag & 7}")


def _varint_at(data: bytes, position: int) -> tuple[int, int]:
    """Return a varint's value and end offset."""
    value = 0
    shift = 0
    while (byte := data[position]) >= 0x80:
        value |= (byte & 0x7F) << shift
        shift += 7
        position += 1
    return value | byte << shift, position + 1
