"""The protocol between kvctl and its watchdog. A message is a tuple: kind, program number, values.

Commands, to the watchdog::

    "start", number, arguments, environ, deadline, ttl, ending     with three file descriptors
    "extend", number, deadline
    "signal", number, signal, to_group
    "stop", number, signal

``ending`` is a tuple: stop_signal, kill_after, leaves_children, awaits_children. Signal 0 in "stop" selects the
stop_signal given in "start".

Reports, from the watchdog::

    "started", number, pid
    "failed", number, errno
    "suspended", number, signal
    "ended", number, status, expired, cut_off
"""

from __future__ import annotations

import marshal

Message = tuple[object, ...]

LENGTH_BYTES = 4


def encode(message: Message) -> bytes:
    """Serialize a message. ``marshal`` needs no import time, and both ends run the same Python."""
    body = marshal.dumps(message)  # type: ignore[arg-type]
    return len(body).to_bytes(LENGTH_BYTES) + body


def take_messages(received: bytearray) -> list[Message]:
    """Return the complete messages in a buffer, and remove them from it."""
    messages = []
    while len(received) >= (end := LENGTH_BYTES + int.from_bytes(received[:LENGTH_BYTES])):
        messages.append(marshal.loads(received[LENGTH_BYTES:end]))
        del received[:end]
    return messages
