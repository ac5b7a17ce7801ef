"""One-line summaries for the lists of ``kvctl`` and the console. No I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

from kvserver.system.textfile import readable
from recipes._core.quantities import many

BRIEF_CHARS_MAX = 400
BRIEF_BYTES_MAX = 32
"""The truncation limits in lists."""

_CONTROL = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
"""Control characters, which mark a value as binary."""


def brief(value: bytes) -> str:
    r"""Return a value in one line, for lists.

    >>> brief(b'{"a": 1,\n "b": 2}'), brief(b"\xff\x00")
    ('{"a": 1, "b": 2}', 'ff 00')
    """
    end = BRIEF_CHARS_MAX
    # Do not cut a character in two, or the text would count as binary. A UTF-8 character has up to 3 further bytes.
    while end < min(len(value), BRIEF_CHARS_MAX + 3) and value[end] & 0xC0 == 0x80:
        end += 1
    text = as_text(value[:end])
    short = value[:BRIEF_BYTES_MAX].hex(" ") if text is None else readable(re.sub(r"[ \t\r\n]+", " ", text).strip(" "))
    return short + (" …" if len(value) > (end if text is not None else BRIEF_BYTES_MAX) else "")


def as_text(value: bytes) -> str | None:
    """Decode a value as text, or return None if it is binary."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return None if _CONTROL.search(text) else text


def handler_counts(kinds: Iterable[str]) -> str:
    """Format how many handlers of each kind there are, most frequent first.

    >>> handler_counts(["cron", "task", "task"])
    '2 tasks, 1 cron job'
    """
    counts = Counter("cron job" if kind == "cron" else kind for kind in kinds)
    return ", ".join(many(number, kind) for kind, number in counts.most_common())
