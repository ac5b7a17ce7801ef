"""``snapshot diff``: shows the changes since a backup."""

from __future__ import annotations

from collections import Counter
from functools import partial

from kvserver.proto.kv_pb2 import KeyValue
from recipes.client.client import Client
from recipes.client.key_ranges import resolve
from recipes.client.pagination import list_range
from recipes.ctl.core.application import connected
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.inventory.secret_mask import SecretMask
from recipes.ctl.recovery.keydiff import key_lines
from recipes.ctl.recovery.snapshot_keys import read_snapshot


def run(invocation: Invocation) -> None:
    """Print the diff between a snapshot and the cluster or a second snapshot."""
    if len(invocation.words) not in (1, 2):
        raise bad_args("snapshot diff takes a file and an optional prefix")
    if invocation.printer().name != "simple":
        raise invocation.printer().unsupported()
    prefix = b"".join(invocation.args[1:])
    if prefix:
        invocation.check_prefix_in_namespace(prefix)
    mask = SecretMask()
    old, old_revision = read_snapshot(invocation, invocation.words[0], prefix, mask)
    if other := invocation.flags.text("to"):
        new, revision = read_snapshot(invocation, other, prefix, mask)
    else:
        new, revision = connected(invocation, partial(_read_cluster, prefix, mask))
    if prefix and not old and not new:
        invocation.eprint(f"no key has the prefix {invocation.words[1]}; to compare two files, use --to")
    counts = Counter(deleted=0, changed=0, new=0, same=0)
    for key in sorted(old.keys() | new.keys()):
        before, after = (state[key].value if key in state else None for state in (old, new))
        counts[
            "same" if before == after else "deleted" if after is None else "new" if before is None else "changed"
        ] += 1
        if before != after:
            invocation.lines("\n".join(key_lines(key, *mask.render_change(key, before, after))))
    summary = ", ".join(f"{count:,} {kind}" for kind, count in counts.items())
    invocation.line(f"From revision {old_revision} to {revision}: {summary}.")


async def _read_cluster(prefix: bytes, mask: SecretMask, client: Client) -> tuple[dict[bytes, KeyValue], int]:
    items, revision = await list_range(client.rpc, *resolve(b"", prefix, prefix=True))
    mask.learn(items.values())
    # The prefix may be inside a configuration that is stored as a tree of keys, so look for a schema above it too.
    await mask.read(client, [prefix])
    return items, revision
