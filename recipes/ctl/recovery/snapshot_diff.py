"""``snapshot diff``: shows the changes since a backup."""

from __future__ import annotations

from collections import Counter

from recipes.client.key_ranges import resolve
from recipes.client.pagination import list_range
from recipes.ctl.core.application import connected
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.etcdctl.snapshot_files import keys_in
from recipes.ctl.recovery.keydiff import key_lines


def run(invocation: Invocation) -> None:
    """Print the diff between a snapshot and the cluster or a second snapshot."""
    if len(invocation.words) not in (1, 2):
        raise bad_args("snapshot diff takes a file and an optional prefix")
    if invocation.printer().name != "simple":
        raise invocation.printer().unsupported()
    prefix = b"".join(invocation.args[1:])
    old, old_revision = keys_in(invocation, invocation.words[0], prefix)
    if other := invocation.flags.text("to"):
        new, revision = keys_in(invocation, other, prefix)
    else:
        new, revision = connected(invocation, lambda kv: list_range(kv.rpc, *resolve(b"", prefix, prefix=True)))
    if prefix and not old and not new:
        invocation.eprint(f"no key has the prefix {invocation.words[1]}; to compare two files, use --to")
    counts = Counter(deleted=0, changed=0, new=0, same=0)
    for key in sorted(old.keys() | new.keys()):
        before, after = (state[key].value if key in state else None for state in (old, new))
        counts[
            "same" if before == after else "deleted" if after is None else "new" if before is None else "changed"
        ] += 1
        if before != after:
            invocation.line("\n".join(key_lines(key, before, after)))
    summary = ", ".join(f"{count:,} {kind}" for kind, count in counts.items())
    invocation.line(f"From revision {old_revision} to {revision}: {summary}.")
