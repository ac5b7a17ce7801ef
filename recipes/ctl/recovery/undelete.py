"""``undelete``: finds earlier versions of keys, shows a diff, asks for confirmation and restores them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import NamedTuple

from kvserver.limits import LOCATED_REVISIONS_MAX
from kvserver.proto.times_pb2 import Bracket
from kvserver.system.bounded_input import read_line
from recipes._core.quantities import many
from recipes._runtime.kvctl_command import kvctl_command
from recipes.client.client import Client
from recipes.client.key_ranges import resolve
from recipes.client.pagination import list_range
from recipes.client.types import Json
from recipes.ctl.core.application import connected, show
from recipes.ctl.core.exit_codes import EXIT_ERROR, CommandError, bad_args
from recipes.ctl.core.invocation import Invocation
from recipes.ctl.core.past_time import parse_past_time
from recipes.ctl.core.progress import ProgressLine
from recipes.ctl.core.settings import credentials_of, endpoints_of
from recipes.ctl.inventory.secret_mask import SecretMask
from recipes.ctl.operations.undelete.lost_keys import Loss, losses_backwards, newest_revision, read_losses
from recipes.ctl.operations.undelete.plan import RestoreAction, RestoreStep, make_plan, plan_for_loss
from recipes.ctl.operations.undelete.revision_times import local, locate, sighting_of_any, times_of
from recipes.ctl.operations.undelete.writer import UndoWriter
from recipes.ctl.recovery.keydiff import key_lines, key_name
from recipes.errors import ClientError, CompactedError

SHOWN = 20
"""Number of keys previewed per restore action before the confirmation prompt."""

EXACT_SECONDS = 2
"""Tolerance within which two times count as equal: two clocks, or the time samples around a revision."""


class UndoProposal(NamedTuple):
    """A restore plan, a description of its source, the flags that reproduce it later, and its secret fields."""

    plan: list[RestoreStep]
    origin: str
    flags: list[str]
    mask: SecretMask


def run(invocation: Invocation) -> None:
    """Restore keys under a prefix."""
    flags = invocation.flags
    _check_arguments(invocation)
    connection = _connection_flags(invocation)
    if flags.on("list"):
        records = connected(invocation, partial(_list_losses, invocation))
        show(invocation, records, ("revision", "time", "deleted", "overwritten", "first_key"))
        return
    if invocation.printer().name != "simple":
        raise invocation.printer().unsupported()
    # Store the credentials in the flags, so that the connections before and after the confirmation share one password
    # prompt.
    if credentials := credentials_of(invocation):
        flags.set("user", credentials.user)
        flags.set("password", credentials.password)
    offer = _from_file(invocation) if flags.text("from") else connected(invocation, partial(_from_history, invocation))
    _print(invocation, offer)
    count = sum(step.action.is_written for step in offer.plan)
    if not count:
        invocation.line("Nothing to bring back.")
    elif not flags.on("dry-run"):
        if not flags.on("yes"):
            _ask(invocation, count)
        connected(invocation, partial(_write, invocation, offer, connection))


def _check_arguments(invocation: Invocation) -> None:
    flags = invocation.flags
    invocation.expect_words(1, 'undelete takes one prefix; use "" for all keys')
    invocation.check_prefix_in_namespace(invocation.args[0])
    chosen: list[str] = [name for name in ("from", "rev", "change", "before") if name in flags.given]
    for name in chosen:
        if name in ("rev", "change") and flags.number(name) < 1:
            raise bad_args(f"--{name} must be a revision of 1 or more")
        if name in ("from", "before") and not flags.text(name):
            raise bad_args(f"--{name} is empty")
    if not 1 <= flags.number("limit") <= LOCATED_REVISIONS_MAX:
        raise bad_args(f"--limit must be between 1 and {LOCATED_REVISIONS_MAX}")
    chosen += [name for name in ("last-change", "list") if flags.on(name)]
    if len(chosen) > 1 and chosen != ["from", "rev"]:
        raise bad_args(f"choose one of --{' and --'.join(chosen)}")


def _connection_flags(invocation: Invocation) -> list[str]:
    """Return the connection flags from the command line, without the password. Call before reading the environment."""
    flags = invocation.flags
    values = {
        "endpoints": ",".join(endpoints_of(flags)),
        "user": flags.text("user").partition(":")[0],
        **{name: flags.text(name) for name in ("cacert", "cert", "key")},
    }
    return [f"--{name}={value}" for name, value in values.items() if name in flags.given]


# The functions below find the versions to restore.


async def _from_history(invocation: Invocation, client: Client) -> UndoProposal:
    flags = invocation.flags
    newest = await newest_revision(client, invocation.args[0])
    named = flags.number("rev") or flags.number("change")
    if named > newest:
        raise LookupError(f"revision {named} is in the future: the cluster is at {newest}")
    try:
        if flags.text("before"):
            return await _from_revision(invocation, client, *await _revision_before(invocation, client))
        if flags.number("rev"):
            return await _from_revision(invocation, client, named, "")
        return await _from_loss(invocation, client, newest)
    except CompactedError as error:
        where = f"before revision {error.compact_revision}" if error.compact_revision else "of that revision"
        raise LookupError(f"the history {where} is compacted: restore from a backup with --from FILE") from None


def _from_file(invocation: Invocation) -> UndoProposal:
    from recipes.ctl.recovery.snapshot_keys import read_snapshot

    flags = invocation.flags
    path = flags.text("from")
    mask = SecretMask()
    old, revision = read_snapshot(invocation, path, invocation.args[0], mask, flags.number("rev"))
    if not old:
        raise CommandError(EXIT_ERROR, f"{path} has no key with the prefix {invocation.words[0]!r}")

    async def propose(client: Client) -> UndoProposal:
        plan = await make_plan(client, old, overwrite=flags.on("overwrite"))
        await mask.read(client, _previewed_keys(invocation, plan))
        origin = f"As in {path}, at revision {revision}"
        return UndoProposal(plan, origin, ["--from", path, "--rev", str(revision)], mask)

    return connected(invocation, propose)


async def _from_revision(invocation: Invocation, client: Client, revision: int, remark: str) -> UndoProposal:
    old, _ = await list_range(client.rpc, *resolve(b"", invocation.args[0], prefix=True), revision=revision)
    if not old:
        raise LookupError(f"revision {revision} has no key with the prefix {invocation.words[0]!r}: see --list")
    plan = await make_plan(client, old, overwrite=invocation.flags.on("overwrite"))
    mask = SecretMask()
    await mask.read(client, _previewed_keys(invocation, plan), [revision])
    return UndoProposal(plan, f"As at revision {revision}{remark}", ["--rev", str(revision)], mask)


async def _revision_before(invocation: Invocation, client: Client) -> tuple[int, str]:
    """Return the revision for ``--before``, and a note with the time it corresponds to."""
    text = invocation.flags.text("before")
    located = await locate(client)
    now = time.time() if located is None else located.present.unix_ms / 1000
    if abs(now - time.time()) > EXACT_SECONDS:
        invocation.eprint(f"times use the server's clock, which reads {local(now)}; local time is {local(time.time())}")
    try:
        moment = parse_past_time(text, now)
    except ValueError as error:
        raise bad_args(f"--before {text}: {error}") from None
    try:
        sighting = await sighting_of_any(client, invocation.args[0], moment)
    except LookupError as error:
        raise LookupError(f"no revision is known for {local(moment)}: {error}. Find it with --list") from None
    early = moment - sighting.unix_ms / 1000
    return sighting.revision, f" ({f'{early:.2f} s before ' if early >= 0.01 else ''}{local(moment)})"


async def _from_loss(invocation: Invocation, client: Client, newest: int) -> UndoProposal:
    flags = invocation.flags
    revision = flags.number("change")
    if revision:
        loss = next(iter(await read_losses(client, invocation.args[0], revision, revision)), None)
    else:
        async with aclosing(_losses(invocation, client, newest, overwrites=flags.on("last-change"))) as losses:
            loss = await anext(losses, None)
        # Without --last-change, the search above returned only deletions. Read the revision again to include the keys
        # that the same txn overwrote.
        if loss is not None and not flags.on("last-change"):
            (loss,) = await read_losses(client, invocation.args[0], loss.revision, loss.revision)
    if loss is None:
        where = f"revision {revision}" if revision else "the history, excluding routine changes,"
        what = "deletion or overwrite" if revision or flags.on("last-change") else "deletion"
        raise LookupError(f"{where} has no {what} of keys with the prefix {invocation.words[0]!r}: see --list")
    plan = await plan_for_loss(client, loss, overwrite=flags.on("overwrite"))
    # The time is needed only for the confirmation prompt.
    times = {} if flags.on("yes") else await times_of(client, [loss.revision])
    origin = f"As before revision {loss.revision}" + (f" ({_when(times[loss.revision])})" if times else "")
    mask = SecretMask()
    await mask.read(client, _previewed_keys(invocation, plan), [loss.revision - 1])
    return UndoProposal(plan, origin, ["--change", str(loss.revision)], mask)


async def _losses(
    invocation: Invocation, client: Client, newest: int, *, overwrites: bool
) -> AsyncGenerator[Loss, None]:
    """Yield the non-routine losses, newest first."""
    progress = ProgressLine(invocation, "searched")
    try:
        async for losses, reached in losses_backwards(client, invocation.args[0], 1, newest, overwrites=overwrites):
            for loss in losses:
                if not loss.is_routine:
                    yield loss
            if progress.is_due():
                progress.report(f"the last {newest - reached + 1:,} revisions")
    finally:
        progress.end()


async def _list_losses(invocation: Invocation, client: Client) -> list[dict[str, Json]]:
    found: list[Loss] = []
    newest = await newest_revision(client, invocation.args[0])
    try:
        async with aclosing(_losses(invocation, client, newest, overwrites=True)) as losses:
            while len(found) < invocation.flags.number("limit") and (loss := await anext(losses, None)):
                found.append(loss)
    except CompactedError as error:
        invocation.eprint(f"the history before revision {error.compact_revision} is compacted")
    if len(found) == invocation.flags.number("limit") and invocation.printer().name != "json":
        invocation.eprint(f"These are the newest {len(found)}. For older ones, raise --limit.")
    times = await times_of(client, [loss.revision for loss in found])
    return [
        {
            "revision": loss.revision,
            "time": _when(times.get(loss.revision)),
            "deleted": len(loss.deleted),
            "overwritten": len(loss.overwritten),
            "first_key": key_name(min(item.key for item in loss.items)),
        }
        for loss in found
    ]


def _when(bracket: Bracket | None) -> str | None:
    if bracket is None:
        return None
    earlier = bracket.earlier.unix_ms / 1000
    later = bracket.later.unix_ms / 1000
    if not bracket.HasField("earlier"):
        return f"before {local(later)}"
    return local(later) if abs(later - earlier) <= EXACT_SECONDS else f"{local(earlier)} to {local(later)}"


# The functions below show the preview, ask for confirmation and restore the keys.


def _print(invocation: Invocation, offer: UndoProposal) -> None:
    invocation.line(f"{offer.origin}:")
    for action in RestoreAction:
        steps = [step for step in offer.plan if step.action is action]
        if steps:
            hint = " (--overwrite reverts them)" if action is RestoreAction.NEWER else ""
            invocation.line(f"{_keys(len(steps))} {action.value}{hint}")
            _print_steps(invocation, steps, offer.mask)
    invocation.stdout.flush()


def _previewed(invocation: Invocation, steps: Sequence[RestoreStep]) -> Sequence[RestoreStep]:
    """Return the steps of one restore action that the preview lists."""
    return steps if invocation.flags.on("dry-run") else steps[:SHOWN]


def _previewed_keys(invocation: Invocation, plan: Sequence[RestoreStep]) -> list[bytes]:
    """Return the keys whose values the preview shows."""
    groups = ([step for step in plan if step.action is action] for action in RestoreAction if action.is_written)
    return [step.old.key for steps in groups for step in _previewed(invocation, steps)]


def _print_steps(invocation: Invocation, steps: Sequence[RestoreStep], mask: SecretMask) -> None:
    shown = _previewed(invocation, steps)
    for old, current, action in shown:
        if action.is_written:
            before, after = mask.render_change(old.key, None if current is None else current.value, old.value)
            invocation.lines("\n".join(key_lines(old.key, before, after)))
        else:
            invocation.line(f"  {key_name(old.key)}")
    if len(shown) < len(steps):
        invocation.line(f"  ... and {len(steps) - len(shown):,} more (--dry-run shows all)")


def _ask(invocation: Invocation, count: int) -> None:
    invocation.stderr.write(f"Write {_keys(count)}? [y/N] ".encode())
    invocation.stderr.flush()
    if read_line(invocation.stdin).strip().lower() not in (b"y", b"yes"):
        raise CommandError(EXIT_ERROR, "nothing was written: answer y, or use --yes")


async def _write(invocation: Invocation, offer: UndoProposal, connection: Sequence[str], client: Client) -> None:
    writer = UndoWriter(client, offer.plan)
    progress = ProgressLine(invocation, "brought back")
    overwrite = ["--overwrite"] if invocation.flags.on("overwrite") else []
    again = kvctl_command("undelete", invocation.words[0], flags=[*offer.flags, *connection, *overwrite], namespace="")

    def done() -> str:
        return f"{writer.written:,} of {_keys(writer.total)}"

    try:
        await writer.run(lambda: progress.report(done()) if progress.is_due() else None)
    except (ClientError, asyncio.CancelledError):
        progress.end()
        invocation.eprint(f"stopped after {done()}; resume with: {again}")
        raise
    progress.end()
    invocation.line(f"Brought back {_keys(writer.written)}.")
    left = {
        "skipped (written or expired in the meantime)": writer.missed,
        "too large for a txn (raise the members' --max-request-bytes)": writer.too_large,
    }
    if reasons := [f"{_keys(len(keys))} {why}: {_names(keys)}" for why, keys in left.items() if keys]:
        raise CommandError(EXIT_ERROR, "; ".join(reasons))


def _names(keys: Sequence[bytes]) -> str:
    return ", ".join(map(key_name, keys[:SHOWN])) + (", ..." if len(keys) > SHOWN else "")


def _keys(count: int) -> str:
    return many(count, "key")
