"""The attempt record that releases up to 0.12.0 write for a job whose id is a member of a ``(str, Enum)`` class.

Those releases store the item under the member's value, such as ``reindex``, but its attempt record under its other
spelling, ``Jobs.REINDEX``. Workers know only the value, so they never update or delete that *legacy record*. It
therefore leads to a job that such a release has enqueued, but does not prove that the job still exists.

This release writes the attempt record under the value. It also writes a copy as the legacy record, because the older
producers recognise a duplicate by nothing else. The copy is marked, so that no search follows it to a finished job.
"""

from __future__ import annotations

import json

from recipes._base.enum_names import plain_text
from recipes.client.txn import Compare, Value
from recipes.client.types import KeyValue
from recipes.jobs.queue.store import QueueStore

_ORIGINAL_START = b'{"tries"'
"""How every unmarked attempt record begins. A copy begins with its mark, and therefore sorts before this."""


def legacy_key(store: QueueStore, item_id: str) -> str | None:
    """Return the key of an id's legacy record, or None if the id has only one spelling."""
    formatted = f"{item_id}"
    return None if formatted == plain_text(item_id) else store.tries_key(formatted)


def marked_as_copy(record: str) -> str:
    """Return an encoded attempt record with the mark of a copy. Older releases ignore the mark."""
    return json.dumps({"is_copy": True, **json.loads(record)})


def is_copy(record: KeyValue) -> bool:
    """Return whether a legacy record has the mark of :func:`marked_as_copy`."""
    return record.value < _ORIGINAL_START


def holds_original(key: str) -> Compare:
    """Return the condition that a legacy record exists and is not a copy."""
    return Value(key) > _ORIGINAL_START
