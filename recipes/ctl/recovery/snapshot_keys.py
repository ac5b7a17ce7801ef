"""Reads keys from a snapshot file, for display. It is imported late, because it needs the server's code."""

from __future__ import annotations

from kvserver.proto.kv_pb2 import KeyValue
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.etcdctl.snapshot_files import keys_in
from recipes.ctl.inventory.secret_mask import SecretMask


def read_snapshot(
    invocation: Invocation, path: str, prefix: bytes, mask: SecretMask, revision: int = 0
) -> tuple[dict[bytes, KeyValue], int]:
    """Return a file's keys under a prefix and the revision read, and let ``mask`` learn the file's secret fields."""
    # The schema of a tree of keys is outside the tree's prefix, but starts with the same first segment.
    items, revision = keys_in(invocation, path, prefix.partition(b"/")[0], revision)
    mask.learn(items.values())
    return {key: item for key, item in items.items() if key.startswith(prefix)}, revision
