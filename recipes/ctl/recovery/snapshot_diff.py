"""``snapshot diff``: what has changed since a backup was made."""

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
    """Print how the cluster, or a second file, differs from a file."""
    if len(invocation.words) not in (1, 2):
        raise bad_args("snapshot diff takes a file, and a prefix if not all keys are meant")
    if invocation.printer().name != "simple":
        raise invocation.printer().unsupported()
    prefix = b"".join(invocation.args[1:])
    old, old_revision = keys_in(invocation, invocation.words[0], prefix)
    if other := invocation.flags.text("to"):
        new, revision = keys_in(invocation, other, prefix)
    else:
        new, revision = connected(invocation, lambda kv: list_range(kv.rpc, *resolve(b"", prefix, prefix=True)))
    if prefix and not old and not new:
        invocation.complain(f"no key begins with {invocation.words[1]}; a second file is given with --to")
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
