"""Explains which permission a request lacks, since servers only report "permission denied". No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as pb
from kvserver.proto.conventions import EVERY_KEY, prefix_end
from recipes._runtime.kvctl_command import kvctl_command

PARTS_SHOWN_MAX = 3

_READ = auth_pb2.Permission.READ
_WRITE = auth_pb2.Permission.WRITE


def missing_permission(
    path: bytes, request: bytes, user: str, granted: Sequence[auth_pb2.Permission] | None = None
) -> str:
    """Describe the permission that a user lacks, and the command that grants it.

    >>> put = pb.PutRequest(key=b"colour")
    >>> missing_permission(b"/etcdserverpb.KV/Put", put.SerializeToString(), "deploy")
    'user deploy may not write colour: kvctl role grant-permission ROLE readwrite colour'

    Args:
        path: The RPC that was denied.
        request: The serialized request.
        user: The user name; empty for a user authenticated by certificate.
        granted: The permissions of the user's roles, or None if they are unknown.
    """
    who = f"user {user}" if user else "this user"
    needs = list(dict.fromkeys(_needs(path.rpartition(b"/")[2].decode(), request)))
    if granted is not None:
        needs = [need for need in needs if not is_granted(need, granted)]
    if not needs:
        return f"{who} may not do this: it requires the root role, or access to all keys of a lease"
    # List the writes first, because they are the permissions that a user most likely lacks.
    needs.sort(key=lambda need: need.access != "write")
    parts = ", ".join(f"{need.access} {_range(need.key, need.end)}" for need in needs[:PARTS_SHOWN_MAX])
    if len(needs) > PARTS_SHOWN_MAX:
        parts += f" and {len(needs) - PARTS_SHOWN_MAX} more"
    if granted is None and len(needs) > 1:
        parts = f"do all of this: {parts}"
    return f"{who} may not {parts}: {grant_command(needs)}"


def allowed_ranges(spans: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    r"""Merge the ranges of permissions. A single key becomes a range too.

    >>> allowed_ranges([(b"a", b"c"), (b"b", b"d"), (b"k", b""), (b"x", b"\0"), (b"y", b"z")])
    [(b'a', b'd'), (b'k', b'k\x00'), (b'x', b'\x00')]
    """
    merged: list[tuple[bytes, bytes]] = []
    for key, end in sorted((key, end or key + b"\0") for key, end in spans):
        touches_previous = bool(merged) and (merged[-1][1] == EVERY_KEY or key <= merged[-1][1])
        if touches_previous:
            first, last = merged[-1]
            merged[-1] = first, EVERY_KEY if EVERY_KEY in (last, end) else max(last, end)
        else:
            merged.append((key, end))
    return merged


def is_granted(need: Need, granted: Sequence[auth_pb2.Permission]) -> bool:
    """Return whether permissions cover a need, alone or together."""
    useless = _WRITE if need.access == "read" else _READ
    end = need.end or need.key + b"\0"
    for first, last in allowed_ranges((one.key, one.range_end) for one in granted if one.permType != useless):
        # As a range's end, EVERY_KEY means "unbounded", but it sorts before all keys. So it needs its own comparisons.
        covers_end = last == EVERY_KEY or (end != EVERY_KEY and end <= last)
        if first <= need.key and covers_end:
            return True
    return False


def _needs(method: str, request: bytes) -> Iterator[Need]:
    if method in ("Range", "RangeStream"):
        yield from _of_operation(pb.RequestOp(request_range=pb.RangeRequest.FromString(request)))
    elif method == "Put":
        yield from _of_operation(pb.RequestOp(request_put=pb.PutRequest.FromString(request)))
    elif method == "DeleteRange":
        yield from _of_operation(pb.RequestOp(request_delete_range=pb.DeleteRangeRequest.FromString(request)))
    elif method == "Txn":
        yield from _of_operation(pb.RequestOp(request_txn=pb.TxnRequest.FromString(request)))
    elif method == "Watch":
        watch = pb.WatchCreateRequest.FromString(request)
        yield Need("read", watch.key, watch.range_end)


def _of_operation(operation: pb.RequestOp) -> Iterator[Need]:
    kind = operation.WhichOneof("request")
    if kind == "request_range":
        yield Need("read", operation.request_range.key, operation.request_range.range_end)
    elif kind == "request_put":
        yield Need("write", operation.request_put.key, b"")
        if operation.request_put.prev_kv:
            yield Need("read", operation.request_put.key, b"")
    elif kind == "request_delete_range":
        deletion = operation.request_delete_range
        yield Need("write", deletion.key, deletion.range_end)
        if deletion.prev_kv:
            yield Need("read", deletion.key, deletion.range_end)
    elif kind == "request_txn":
        txn = operation.request_txn
        for compare in txn.compare:
            yield Need("read", compare.key, compare.range_end)
        for inner in (*txn.success, *txn.failure):
            yield from _of_operation(inner)


def _range(key: bytes, end: bytes) -> str:
    if not end:
        return shown(key)
    if end == EVERY_KEY:
        return "all keys" if key == b"\0" else f"all keys from {shown(key)} on"
    return f"all keys that begin with {shown(key)}" if end == prefix_end(key) else f"{shown(key)} to {shown(end)}"


class Need(NamedTuple):
    """Access to a key, or to a range as in the protocol."""

    access: Literal["read", "write"]
    key: bytes
    end: bytes


_NAME = "(?P<name>[^/]+)"
_OWNER = "(?P<name>[^/@]+)@"

_ROOTED = (
    # Each entry has the recipe to grant for a denied write, the recipe to grant for a denied read, and a pattern for
    # the start of the key after the namespace.
    ("topic", "topic", rf"(?:queues/on_dead_letter\.|partitions/){_OWNER}"),
    ("work", "work", f"queues/{_OWNER}"),
    ("queue", "queue", rf"queues/(?:on_dead_letter\.)?{_NAME}/"),
    ("queue", "queue", rf"queues\.[a-z]+/{_NAME}/"),
    ("work", "work", rf"work(?:\.results)?/{_NAME}/"),
    ("topic", "topic", rf"topics\.floor/{_NAME}\Z"),
    ("topic", "topic", rf"topics(?:\.[a-z.]+)?/{_NAME}/"),
    ("cron", "cron", rf"fires\.last/{_NAME}\Z"),
    ("cron", "cron", rf"fires(?:\.[a-z]+)?/{_NAME}/"),
    ("service", "discovery", f"services/{_NAME}/"),
    ("service", "service", rf"services\.[a-z]+/{_NAME}/"),
    ("partitioner", "partitioner", f"partitions/{_NAME}/"),
    ("group", "group", f"groups/{_NAME}/"),
    ("ratelimiter", "ratelimiter", f"limits/{_NAME}/"),
    ("limit", "limit", rf"limits\.windows/{_NAME}/"),
    ("celery-beat", "celery-beat", f"beats/{_NAME}/"),
    ("once", "once", "once/(?P<name>.+?)/"),
)
_ANYWHERE = (
    ("config", "config", r"@(?:schema\Z|refused/)"),
    ("config-editor", "config", r"@staged\Z"),
    # A role that lacks only the history gets just that range. Granting "config" again could narrow its other access.
    ("config-editor", "", "@history/"),
    ("lock", "lock", r"(?:/read|/write|/permits)?/[0-9a-f]{10,16}-[0-9a-f]{12}\Z"),
)
_LAYOUTS = [
    *((write, read, rf"(?P<namespace>|.*?[\W_]){pattern}") for write, read, pattern in _ROOTED),
    *((write, read, f"(?P<namespace>)(?P<name>.*?[^/]){pattern}") for write, read, pattern in _ANYWHERE),
]

_GENERATED_NAME = rb"(.+/)[^/]*[0-9a-f]{12}[^/]*"
"""Matches a key whose last segment looks generated, as those of counters and barriers do. The group is its folder."""


def grant_command(needs: Sequence[Need]) -> str:
    """Return the command for the first need that is a recipe's, or else for the first one.

    Recipes write keys with generated names, so a grant of the denied key alone would never help. The client is below
    the recipes and cannot import their key layouts. It knows only their roots; a test checks those against all grants.

    >>> grant_command([Need("write", b"shop/topics/orders/5f1c", b"")])
    'kvctl role grant-recipe ROLE topic orders --namespace shop/'
    """
    for need in needs:
        if command := _recipe_command(need):
            return command
    return _permission_command(needs[0])


def shown(key: bytes) -> str:
    """Return a key as text for a message."""
    return key.decode("utf-8", "backslashreplace")


def _recipe_command(need: Need) -> str | None:
    """Return the ``grant-recipe`` command that covers a need, if there is one."""
    for for_write, for_read, pattern in _LAYOUTS:
        recipe = for_write if need.access == "write" else for_read
        if not recipe or (found := re.match(pattern, _argument(need.key))) is None:
            continue
        is_single_key = not found[0].endswith(("/", "@"))
        covers_range = not is_single_key and need.key < need.end <= prefix_end(
            found[0].encode("utf-8", "surrogateescape")
        )
        if need.end and not covers_range:
            continue
        return kvctl_command("role grant-recipe", "ROLE", recipe, found["name"], namespace=found["namespace"])
    return None


def _permission_command(need: Need) -> str:
    """Return the ``grant-permission`` command for a need."""
    key = need.key
    end = need.end
    # A grant replaces the role's access to the same range, so "write" alone could take away the right to read.
    access = "readwrite" if need.access == "write" else "read"

    def grant(*keys: bytes, flags: Sequence[str] = ()) -> str:
        return kvctl_command("role grant-permission", "ROLE", access, *map(_argument, keys), flags=flags, namespace="")

    if not end and (generated := re.fullmatch(_GENERATED_NAME, key)):
        return grant(generated[1], flags=["--prefix"])
    if end == EVERY_KEY:
        return grant(b"", flags=["--prefix"]) if key == b"\0" else grant(key, flags=["--from-key"])
    if end and end == prefix_end(key):
        return grant(key, flags=["--prefix"])
    return grant(key, end) if end else grant(key)


def _argument(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")
